"""Overlap the reads of a step that opens a round. Start with ``snapshot``."""

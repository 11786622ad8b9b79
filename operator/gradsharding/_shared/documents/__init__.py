"""Parsers of the stored documents that several packages read. Start at ``manifest.py``.

Standard library only.
"""

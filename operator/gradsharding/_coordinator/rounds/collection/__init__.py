"""Collect a round's updates with ``reading`` and ``checks``. Start at ``collect.py``."""

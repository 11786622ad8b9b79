"""Read the history of a series. Start at ``reader.py``."""

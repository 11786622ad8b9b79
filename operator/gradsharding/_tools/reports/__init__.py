"""Read the history of a series. Start at ``report.py``."""

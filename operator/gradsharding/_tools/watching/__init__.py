"""Follow a series by reading its store, and export its metrics. Start at ``watcher.py``."""

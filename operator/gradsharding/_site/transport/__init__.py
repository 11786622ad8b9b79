"""Upload and download one object. Start at ``upload.py`` and ``download.py``."""

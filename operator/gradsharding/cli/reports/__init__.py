"""The tables and HTML pages of ``report``. Start at ``series_table.py`` and ``series_page.py``."""

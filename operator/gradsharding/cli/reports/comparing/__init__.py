"""Compare trials or series for ``report``. Start at ``runs.py``."""

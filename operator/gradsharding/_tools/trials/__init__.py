"""Run a whole federation on this machine. Start at ``trial.py``."""

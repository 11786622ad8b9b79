"""Run a whole federation on this machine. Start at ``trial.py``.

A *trial* is one series with its own store and sites, all in one folder.
"""

"""Limit the memory that sites' uploads take while they are read, and while a round keeps them.

The memory of parsing is limited in ``reading/header_worker.py``.
"""

"""Invoke a round's reducers: scheduling, retries, and the loop shared by the CLI and operator.

Start at ``driver.py``.
"""

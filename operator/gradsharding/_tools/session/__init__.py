"""What every SDK call shares: arguments, connections, progress and results.

Start at ``runtime.py``.
"""

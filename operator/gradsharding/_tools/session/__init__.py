"""What every tool shares: arguments, connections, progress and results.

Start at ``runtime.py``.
"""

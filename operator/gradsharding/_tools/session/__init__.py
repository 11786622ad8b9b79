"""Arguments, connections, progress and results, shared by all tools.

Start at ``runtime.py``.
"""

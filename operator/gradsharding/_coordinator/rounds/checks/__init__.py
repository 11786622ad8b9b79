"""Judge the updates that were read: which count, and what to warn about.

Start at ``compatibility.py``.
"""

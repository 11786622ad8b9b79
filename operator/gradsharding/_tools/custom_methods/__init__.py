"""Prepare a user's own aggregation function on the user's machine. Start at ``method_file.py``.

These modules run the user's code, so the operator must not import them.
"""

"""A user's own aggregation function. Start at ``declaration.py``, which documents carry.

``loading.py`` runs the user's file, so the operator imports nothing but the declaration.
"""

"""Platforms that run reducers, one package each. Start at ``base.py``, their interface."""

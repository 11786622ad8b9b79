"""Aggregate rounds and sequence series, for the operator and for ``run``. It needs nothing of a site."""

"""Advance a series, for the operator and for ``run``. Start with ``step``."""

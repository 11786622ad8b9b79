"""What the reconcilers share: the API, Secrets, settings and metrics.

Start at ``driver_factory.py``.
"""

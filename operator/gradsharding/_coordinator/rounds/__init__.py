"""The round protocol, from listing updates to writing the manifest, independent of any platform.

Start at ``reconcile.py``.
"""

"""Recognize that a trial's functions have changed. Start reading at ``fingerprint.py``."""

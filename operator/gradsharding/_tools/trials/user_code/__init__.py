"""Inspect the user's own code, both to send it to workers and to fingerprint it."""

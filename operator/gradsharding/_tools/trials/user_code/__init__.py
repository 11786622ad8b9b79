"""Inspect the user's own code, in order to send it to workers."""

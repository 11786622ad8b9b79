"""Describe the updates of a round and match their tensors. Start at ``layout.py``."""

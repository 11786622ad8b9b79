"""Read the headers and sampled values of updates and models. Start at ``candidates.py``."""

"""Sampled trials beside a plain PyTorch loop. Start at ``main.py``."""

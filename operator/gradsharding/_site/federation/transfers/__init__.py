"""How models and updates travel: whole, as deltas or masked. Start at ``base.py``."""

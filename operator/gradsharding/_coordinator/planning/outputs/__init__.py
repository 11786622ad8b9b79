"""Lay out what a round writes, and cut it into parts. Start at ``output_plan.py``."""

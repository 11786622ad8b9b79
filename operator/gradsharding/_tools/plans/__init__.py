"""Plan and price a round without running it. Start at ``plan.py``."""

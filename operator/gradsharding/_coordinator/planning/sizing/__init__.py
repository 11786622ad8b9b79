"""Size a function's parts, ranges and task for its memory and timeout. Start at ``sizes.py``."""

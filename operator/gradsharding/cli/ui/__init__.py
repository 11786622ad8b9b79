"""Terminal output: progress, tables and messages. Start at ``terminal.py``."""

"""Find a round's updates and validate their headers. Start at ``collect.py``."""

"""What a round stores, and the progress that follows from it. Start at ``round_store.py``."""

"""Run reducers as memory-capped subprocesses. Start at ``platform.py``."""

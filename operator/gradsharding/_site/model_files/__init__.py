"""Read and write local model files. Start at ``locating.py`` and ``writing.py``."""

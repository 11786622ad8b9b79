"""One operator with hundreds of series. Start reading at ``phases.py``."""

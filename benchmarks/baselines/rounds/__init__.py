"""The programs that each system runs for ``whole_round``."""

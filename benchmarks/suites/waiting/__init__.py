"""The bill for waiting. Start reading at ``main``."""

"""Limits on a model's config files. A round copies no more than a site accepts."""

MAX_BYTES = 64 << 20
"""A round holds one large file in memory at once. A tokenizer.json with 262,144 tokens has 33 MB."""
MAX_FILES = 500
MAX_TOTAL_BYTES = 512 << 20

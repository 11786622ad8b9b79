"""The rules for the name of a metric, in updates and in evaluations."""

import json
import re

MAX_SCORES = 300
"""Maximum metrics in a site's evaluation. The record of 1,024 sites then fits in one read."""

NAME_RULE = (
    "1 to 64 printable characters, starting with a letter, digit or _, with single spaces "
    "between words; a character outside ASCII counts as six"
)

# Object metadata travels in an HTTP header, which need not preserve other spaces.
_WORDS = re.compile(r"\w\S*( \S+)*")
_MAX_JSON = 64 + len('""')
"""Applies to the escaped name, so that an update's metrics fit in S3's object metadata."""


def is_valid_name(name: str) -> bool:
    """Check whether a name follows ``NAME_RULE``."""
    if len(json.dumps(name)) > _MAX_JSON:
        return False
    return name.isprintable() and _WORDS.fullmatch(name) is not None

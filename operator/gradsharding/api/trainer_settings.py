"""Validate ``spec.trainerSettings``, which a series passes to its sites' trainers as data."""

import json
from typing import Any

from gradsharding.api.fields import Fields
from gradsharding.errors import ResourceError

FIELD = "trainerSettings"
MAX_BYTES = 8 * 1024
"""The limit for the settings as compact JSON. The API server cannot check it."""


def read_trainer_settings(spec: Fields) -> dict[str, Any] | None:
    """Read the settings, or return None if they are unset or empty. Raises ResourceError."""
    if not spec.given(FIELD):
        return None
    try:
        text = json.dumps(spec.mapping(FIELD), separators=(",", ":"), allow_nan=False)
    except (TypeError, ValueError, RecursionError):
        raise ResourceError(
            f"{spec.path(FIELD)} must hold only JSON values: strings, finite numbers, true, false, "
            "null, lists and mappings. Put any other value in quotes"
        ) from None
    if len(text) > MAX_BYTES:
        raise ResourceError(
            f"{spec.path(FIELD)} must be at most {MAX_BYTES} bytes as JSON, not {len(text)}: "
            "give the trainers larger data in files of their own"
        )
    settings: dict[str, Any] = json.loads(text)
    return settings or None

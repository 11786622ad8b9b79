"""Validate ``spec.trainerSettings``, which a series passes to its sites' trainers as data.

A site applies the same rules to the pointer, because it does not trust the coordinator.
"""

import json
from typing import Any

from gradsharding.api.fields import Fields, shown
from gradsharding.errors import ResourceError

FIELD = "trainerSettings"
MAX_BYTES = 8 * 1024
"""The limit for the settings as compact JSON. The API server cannot check it."""
MAX_DEPTH = 32
"""Python copies and parses nested values recursively, so much deeper ones would crash a site."""

NEEDS_MODEL_DIGEST = (
    "requires secureAggregation.modelDigest, without which the masks do not cover the settings: "
    "add the digest that gradsharding roster --urls prints"
)


def read_trainer_settings(spec: Fields) -> dict[str, Any] | None:
    """Read the settings, or return None if they are unset or empty. Raises ResourceError."""
    if not spec.given(FIELD):
        return None
    return validated_settings(spec.mapping(FIELD), spec.path(FIELD))


def validated_settings(settings: object, path: str) -> dict[str, Any] | None:
    """Return a copy of the settings as JSON values, or None if there are none.

    Raises ResourceError, prefixed with ``path``.
    """
    if settings is None:
        return None
    if not isinstance(settings, dict):
        raise ResourceError(f"{path} must be a JSON object")
    _check_structure(settings, path)
    try:
        text = json.dumps(settings, separators=(",", ":"), allow_nan=False)
    except (TypeError, ValueError):
        raise ResourceError(
            f"{path} must hold only JSON values: strings, finite numbers, true, false, null, lists "
            "and mappings. Put any other value in quotes"
        ) from None
    if len(text) > MAX_BYTES:
        raise ResourceError(
            f"{path} must be at most {MAX_BYTES} bytes as JSON, not {len(text)}: "
            "give the trainers larger data in files of their own"
        )
    copied: dict[str, Any] = json.loads(text)
    return copied or None


def _check_structure(value: object, path: str, depth: int = 1) -> None:
    if not isinstance(value, dict | list):
        return
    if depth > MAX_DEPTH:
        raise ResourceError(f"{path} must be nested at most {MAX_DEPTH} levels deep")
    if isinstance(value, dict):
        _check_names(value, path)
    for child in value.values() if isinstance(value, dict) else value:
        _check_structure(child, path, depth + 1)


def _check_names(mapping: dict[object, object], path: str) -> None:
    """Reject a name that JSON would silently change, such as ``on``, which YAML reads as true."""
    for name in mapping:
        if not isinstance(name, str):
            raise ResourceError(
                f"{path} has a name that YAML reads as {shown(name)}, not as text: put it in quotes"
            )

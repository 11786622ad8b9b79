"""Validate ``spec.trainerSettings``, which a series passes to its sites' trainers as data.

A site applies the same rules to the pointer, because it does not trust the coordinator.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from gradsharding._shared.text import and_more
from gradsharding.api.fields import Fields, describe_value
from gradsharding.errors import ModelWarning, ResourceError
from gradsharding.errors.reason import WarningCode

FIELD = "trainerSettings"
MAX_BYTES = 8 * 1024
"""The limit for the settings as compact JSON. The API server cannot check it."""
MAX_DEPTH = 32
"""Python copies and parses nested values recursively, so much deeper ones would crash a site."""

NEEDS_MODEL_DIGEST = (
    "requires secureAggregation.modelDigest, without which the masks do not cover the settings: "
    "add the digest that gradsharding roster --urls prints"
)

_MAX_REPORTED = 3
_NUMBER = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?")
_GROUPED_DIGITS = re.compile(r"[-+]?\d{1,3}(,\d{3})+(\.\d+)?")
_SEPARATOR = re.compile(r"[:=\s]")
_WRITE_PAIRS = "write NAME: VALUE, with a space after the colon"
_WRITE_NUMBERS = "write numbers without commas, as in 0.01 or 1000"


def read_trainer_settings(spec: Fields) -> dict[str, Any] | None:
    """Read the settings, or return None if they are unset or empty. Raises ResourceError."""
    if not spec.given(FIELD):
        return None
    try:
        settings = spec.mapping(FIELD)
    except ResourceError as error:  # without braces, a lone lr:0.01 is text
        raise ResourceError(f"{error}: {_WRITE_PAIRS}") from None
    return validated_settings(settings, spec.path(FIELD))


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
    except TypeError, ValueError:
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
    for name, value in mapping.items():
        if isinstance(name, str):
            continue
        if value is None and type(name) in (int, float):
            raise ResourceError(f"{path} has {_split_number(name)}")
        raise ResourceError(
            f"{path} has a name that YAML reads as {describe_value(name)}, not as text: put it in quotes"
        )


def settings_warnings(settings: Mapping[str, Any] | None) -> tuple[ModelWarning, ...]:
    """Warn about validated settings that look mistyped. Trainers still receive them unchanged."""
    typos = list(dict.fromkeys(_typos(FIELD, settings or {})))
    if not typos:
        return ()
    listed = "; and ".join(typos[:_MAX_REPORTED])
    omitted = and_more(len(typos) - _MAX_REPORTED, "; and ")
    return (ModelWarning(WarningCode.SUSPICIOUS_SETTING, f"spec.{FIELD} has {listed}{omitted}"),)


def _typos(name: str, value: object) -> Iterator[str]:
    """Describe the likely mistakes in a setting, and in those nested in it."""
    if isinstance(value, Mapping):
        for child in sorted(value):  # as the API server does, so that both runners say the same
            yield from _name_typos(child, value[child])
            yield from _typos(child, value[child])
    elif isinstance(value, list):
        for item in value:
            yield from _typos(name, item)
    elif isinstance(value, str) and _is_number_with_comma(value):
        yield (
            f"the text {describe_value(value)} for {describe_value(name)}, which is not a number: {_WRITE_NUMBERS}, "
            "and lists in brackets"
        )


def _name_typos(name: str, value: object) -> Iterator[str]:
    if value is not None:
        return  # a name such as cuda:0 is fine if it has a value
    if _NUMBER.fullmatch(name):
        yield _split_number(name)
    elif _SEPARATOR.search(name):
        yield f"the name {describe_value(name)} without a value: {_WRITE_PAIRS}"


def _split_number(name: object) -> str:
    """Describe what is left of ``{lr: 0,01}``, which YAML reads as ``{lr: 0, 1: null}``."""
    return (
        f"the name {describe_value(name)} without a value, probably because a comma has split a number: "
        f"{_WRITE_NUMBERS}"
    )


def _is_number_with_comma(text: str) -> bool:
    """Recognize ``0,01``, ``0.01,`` and ``1,000,000``, but not a list such as ``0.9,0.99``."""
    if "," not in text:
        return False
    trimmed = text.rstrip(", ")
    with_point = trimmed.replace(",", ".")
    return bool(_NUMBER.fullmatch(with_point) or _GROUPED_DIGITS.fullmatch(trimmed))

"""Read typed fields from a resource. Every error message starts with the field's full path."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import isfinite
from typing import TYPE_CHECKING, Any, overload

from gradsharding.api.field_homes import home_of
from gradsharding.errors import ResourceError

if TYPE_CHECKING:
    from gradsharding.api.validation import Rule


class Fields:
    """Typed access to the mapping at ``path``.

    Only the fields in ``names`` are allowed, or any field if it is None. A null field counts as
    unset, as in Kubernetes. The constructor and the accessors raise ResourceError.
    """

    def __init__(self, value: object, path: str, names: Sequence[str] | None) -> None:
        if not isinstance(value, Mapping):
            with_names = f" with {', '.join(names)}" if names else ""
            raise ResourceError(
                f"{path or 'the manifest'} must be a mapping{with_names}, not {describe_value(value)}"
            )
        self._values = value
        self._path = path
        for name in value:
            if names is not None and name not in names:
                hint = _unknown_field_hint(name, names)
                raise ResourceError(f"{self.path(name)} is not a known field{hint}")

    def path(self, name: object) -> str:
        """Return the full path of a field."""
        plain = isinstance(name, str) and re.fullmatch(r"[\w.-]{1,63}", name)
        text = name if plain else describe_value(name)
        return f"{self._path}.{text}" if self._path else str(text)

    def given(self, name: str) -> bool:
        """Return whether the field is set."""
        return self._values.get(name) is not None

    def is_null(self, name: str) -> bool:
        """Return whether the field is present without a value."""
        return name in self._values and not self.given(name)

    def section(self, name: str, names: Sequence[str] | None, *, required: bool = False) -> Fields:
        """Read a nested mapping, which is empty if unset."""
        if required:
            self._require(name)
        return Fields(self._values[name] if self.given(name) else {}, self.path(name), names)

    def sections(self, name: str, names: Sequence[str], max_items: int) -> list[Fields]:
        """Read a required list of mappings."""
        values = self._require(name)
        path = self.path(name)
        if not isinstance(values, list):
            raise ResourceError(
                f"{path} must be a list of entries such as '- {names[0]}: ...', not {describe_value(values)}"
            )
        if len(values) > max_items:
            raise ResourceError(f"{path} must have at most {max_items} entries, not {len(values)}")
        return [Fields(value, f"{path}[{i}]", names) for i, value in enumerate(values)]

    @overload
    def integer(self, name: str, bounds: range, default: int) -> int: ...
    @overload
    def integer(self, name: str, bounds: range, default: None) -> int | None: ...
    @overload
    def integer(self, name: str, bounds: range) -> int: ...
    def integer(self, name: str, bounds: range, default: object = ...) -> object:
        """Read an integer within bounds. Required unless there is a default.

        Accepts 8.0 because kubectl sends it to the API server as 8.
        """
        if default is not ... and not self.given(name):
            return default
        value = self._require(name)
        if isinstance(value, float) and value.is_integer():
            value = int(value)
        if isinstance(value, bool) or not isinstance(value, int) or value not in bounds:
            raise ResourceError(
                f"{self.path(name)} must be an integer from {bounds[0]} to {bounds[-1]}, "
                f"not {describe_value(value)}"
            )
        return value

    @overload
    def text(self, name: str, rules: Sequence[Rule], default: str, *, hide: bool = ...) -> str: ...
    @overload
    def text(
        self, name: str, rules: Sequence[Rule], default: None, *, hide: bool = ...
    ) -> str | None: ...
    @overload
    def text(self, name: str, rules: Sequence[Rule]) -> str: ...
    def text(
        self, name: str, rules: Sequence[Rule], default: object = ..., *, hide: bool = False
    ) -> object:
        """Read a string that satisfies the rules. Required unless there is a default.

        Set ``hide`` to keep a value that may be secret out of error messages.
        """
        if default is not ... and not self.given(name):
            return default
        value = self._require(name)
        if not isinstance(value, str):
            hint = ": put it in quotes" if isinstance(value, int | float) else ""
            raise ResourceError(
                f"{self.path(name)} must be a string, not {describe_value(value)}{hint}"
            )
        for rule in rules:
            if not rule.holds(value):
                raise ResourceError(
                    f"{self.path(name)} {rule.description}"
                    + ("" if hide else f"; got {describe_value(value)}")
                )
        return value

    def mapping(self, name: str) -> dict[str, Any]:
        """Read a required mapping without validating its fields."""
        value = self._require(name)
        if not isinstance(value, Mapping):
            raise ResourceError(f"{self.path(name)} must be a mapping, not {describe_value(value)}")
        return dict(value)

    def integers(self, name: str, bounds: range, max_items: int) -> dict[str, int]:
        """Read a non-empty mapping from names to integers within bounds."""
        at = self.section(name, None)
        found = {str(key): at.integer(key, bounds) for key in at._values}
        if not 1 <= len(found) <= max_items:
            raise ResourceError(
                f"{self.path(name)} must have 1 to {max_items} entries, not {len(found)}"
            )
        return found

    def texts(self, name: str, rules: Sequence[Rule], max_items: int) -> tuple[str, ...]:
        """Read a list of strings that satisfy the rules, which is empty if unset."""
        rows = self._items(name, max_items, "strings")
        return tuple(rows.text(index, rules) for index in rows._values)

    def integer_list(self, name: str, bounds: range, max_items: int) -> tuple[int, ...]:
        """Read a list of integers within bounds, which is empty if unset."""
        rows = self._items(name, max_items, "integers, in brackets")
        return tuple(rows.integer(index, bounds) for index in rows._values)

    def _items(self, name: str, max_items: int, kind: str) -> Fields:
        """Read a list as fields that are named by their index."""
        values = self._values[name] if self.given(name) else []
        if not isinstance(values, list) or len(values) > max_items:
            raise ResourceError(
                f"{self.path(name)} must be a list of at most {max_items} {kind}, "
                f"not {describe_value(values)}"
            )
        return Fields({str(i): value for i, value in enumerate(values)}, self.path(name), None)

    def number(self, name: str) -> float:
        """Read a required finite number as a float, because kubectl may send 1.0 as 1."""
        value = self._require(name)
        if isinstance(value, int | float) and not isinstance(value, bool):
            with suppress(OverflowError):
                if isfinite(number := float(value)):
                    return number
        raise ResourceError(f"{self.path(name)} must be a number, not {describe_value(value)}")

    def choice(self, name: str, choices: Sequence[str], default: str) -> str:
        """Read one of the allowed strings."""
        value = self._values[name] if self.given(name) else default
        if not isinstance(value, str) or value not in choices:
            raise ResourceError(not_among(self.path(name), value, choices))
        return value

    def optional_choice(self, name: str, choices: Sequence[str]) -> str | None:
        """Read one of the allowed strings, or None if unset."""
        return self.choice(name, choices, "") if self.given(name) else None

    def scalar(self, name: str) -> int | float | str | bool:
        """Read a required number, string or boolean. The caller validates the value."""
        value = self._require(name)
        if not isinstance(value, int | float | str):
            raise ResourceError(
                f"{self.path(name)} must be a number or a string, not {describe_value(value)}"
            )
        return value

    def boolean(self, name: str, default: bool) -> bool:
        """Read a boolean."""
        value = self._values[name] if self.given(name) else default
        if not isinstance(value, bool):
            raise ResourceError(
                f"{self.path(name)} must be true or false, not {describe_value(value)}"
            )
        return value

    def _require(self, name: str) -> object:
        if not self.given(name):
            raise ResourceError(f"{self.path(name)} is required")
        return self._values[name]


def not_among(path: str, value: object, choices: Sequence[str]) -> str:
    """Build the error message for a value that is not one of the allowed choices."""
    return f"{path} must be {join_or(choices)}, not {describe_value(value)}{_suggestion(value, choices)}"


def join_or(names: Sequence[str]) -> str:
    """Join names as "A, B or C"."""
    return " or ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def describe_value(value: object) -> str:
    """Format a value for an error message, truncated and escaped.

    Collections are never traversed, because YAML aliases can make them huge.
    """
    if value is None:
        return "null"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        text = repr(value)
        return text if len(text) <= 80 else f"{text[:60]}... ({len(value)} characters)"
    if isinstance(value, float) or (isinstance(value, int) and abs(value) < 2**64):
        return str(value)
    kinds = ((int, "a number of more than 19 digits"), (Mapping, "a mapping"), (list, "a list"))
    return next(
        (label for kind, label in kinds if isinstance(value, kind)), f"a {type(value).__name__}"
    )


def _unknown_field_hint(name: object, names: Sequence[str]) -> str:
    home = home_of(name)
    if home is None:
        return _suggestion(name, names)
    # A very close name, as metric is to updates.metrics, is more likely mistyped than misplaced.
    return _suggestion(name, names, similarity=0.9) or f": it belongs at {home}"


def _suggestion(name: object, names: Sequence[str], similarity: float = 0.6) -> str:
    if not isinstance(name, str):
        return ""
    import difflib  # imported lazily to keep --help fast

    by_lower_case = {known.lower(): known for known in names}
    close = difflib.get_close_matches(name[:80].lower(), by_lower_case, 1, similarity)
    return f": did you mean {by_lower_case[close[0]]}?" if close else ""

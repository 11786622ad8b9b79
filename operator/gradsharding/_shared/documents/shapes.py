"""Describe the expected shape of a JSON document, and find the first field that deviates."""

import json
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any

MAX_DEPTH = 32
"""Nesting limit for unknown fields. Copying or printing a deeper value could exhaust the stack."""

Shape = Callable[[Any], None]
"""Validates a JSON value. Raises DocumentError."""


class DocumentError(ValueError):
    """A stored document is damaged.

    Attributes:
        problem: What is wrong. It never quotes a value.
        path: The names and indexes that lead to the field; empty for the whole document.
    """

    def __init__(self, problem: str, *path: str | int) -> None:
        super().__init__(problem, *path)
        self.problem = problem
        self.path = path

    def __str__(self) -> str:
        field = "".join(
            f".{step}" if isinstance(step, str) and step.isidentifier() else f"[{step!r:.60}]"
            for step in self.path
        )
        return f"{field.removeprefix('.')[:200] or 'the document'} {self.problem}"


def load(body: bytes, shape: Shape) -> dict[str, Any]:
    """Parse JSON that must have the shape of a ``record``. Raises DocumentError."""
    try:
        document: dict[str, Any] = json.loads(body)
    except ValueError, RecursionError:
        raise DocumentError("is not valid JSON") from None
    shape(document)
    return document


def scalar(description: str, is_valid: Callable[[Any], object]) -> Shape:
    """Accept the values that satisfy a predicate."""

    def validate(value: Any) -> None:
        if not is_valid(value):
            raise DocumentError(f"must be {description}")

    return validate


def nullable(shape: Shape) -> Shape:
    """Accept null in addition to a shape."""
    return lambda value: None if value is None else shape(value)


def list_of(item: Shape) -> Shape:
    """Accept a list whose items have one shape."""

    def validate(value: Any) -> None:
        if not isinstance(value, list):
            raise DocumentError("must be a list")
        _validate_each(enumerate(value), {}, item)

    return validate


def anything(value: Any, depth: int = 0) -> None:
    """Accept any value that can be written as standard JSON again."""
    if isinstance(value, dict | list):
        if depth == MAX_DEPTH:
            raise DocumentError("is nested too deeply")
        for item in value.values() if isinstance(value, dict) else value:
            anything(item, depth + 1)
    elif isinstance(value, float):
        number(value)


def record(
    required: Mapping[str, Shape] | None = None,
    optional: Mapping[str, Shape] | None = None,
    others: Shape = anything,
) -> Shape:
    """Accept an object. Unknown fields are allowed, because a later release may add some."""
    shapes = {**(optional or {}), **(required or {})}

    def validate(value: Any) -> None:
        if not isinstance(value, dict):
            raise DocumentError("must be an object")
        for name in required or ():
            if name not in value:
                raise DocumentError("is missing", name)
        _validate_each(value.items(), shapes, others)

    return validate


def _validate_each(
    items: Iterable[tuple[Any, Any]], shapes: Mapping[str, Shape], default: Shape
) -> None:
    for step, item in items:
        try:
            shapes.get(step, default)(item)
        except DocumentError as error:
            raise DocumentError(error.problem, step, *error.path) from None


# These compare types exactly, because a bool is an instance of int.
text = scalar("a string", lambda value: type(value) is str)
count = scalar("a non-negative integer", lambda value: type(value) is int and 0 <= value <= 2**63)
number = scalar(
    "a finite number",
    lambda value: type(value) in (int, float) and abs(value) <= sys.float_info.max,
)

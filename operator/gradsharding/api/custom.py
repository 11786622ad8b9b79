"""Parse ``spec.aggregation.custom``, which names a user's function. Nothing here loads it."""

import re
from collections.abc import Mapping
from typing import Any

from gradsharding.api.fields import Fields, describe_value, join_or
from gradsharding.api.sections import NEVER, AggregationSpec, UpdatesSpec
from gradsharding.api.validation import Rule
from gradsharding.errors import ResourceError
from gradsharding_reducer.custom.declaration import (
    FILE_NAME,
    IDENTIFIER,
    NEEDS,
    SHA256,
    CustomFunction,
)
from gradsharding_reducer.methods.base import Value
from gradsharding_reducer.methods.custom import Custom

FIELD = "custom"
MAX_PARAMETERS = 32
MAX_TEXT = 1000
_ROUND_NUMBERS = range(2_000_000 + 1)
_MAX_EXACT = 2**53

# Messages shared with the CEL rules of the CRDs.
ONLY_CUSTOM = f"must be set if and only if method is {Custom.name}"
ONLY_IF_NEEDED = "must be set if and only if needs has round"
SET_BY_SERIES = "must not be set: the series numbers its rounds"
NEEDS_METRICS = "must not be Never, because aggregation.custom.needs has metrics"

_FILE = Rule(
    re.compile(FILE_NAME).fullmatch,
    "must be the name of a .py file without its folder, in letters, digits, '_', '-' and '.'",
)
_NAME = Rule(re.compile(IDENTIFIER).fullmatch, "must be a Python name of up to 63 ASCII characters")
_DIGEST = Rule(
    re.compile(SHA256).fullmatch,
    "must be 64 hexadecimal digits in lower case, as sha256sum prints them",
)
_NEED = Rule(NEEDS.__contains__, f"must be {join_or(NEEDS)}")
_TEXT = Rule(lambda text: len(text) <= MAX_TEXT, f"must have at most {MAX_TEXT} characters")


def read_custom(aggregation: Fields, method: str) -> CustomFunction | None:
    """Read a round's function, or None for a built-in method. Raises ResourceError."""
    if aggregation.given(FIELD) != (method == Custom.name):
        raise ResourceError(f"{aggregation.path(FIELD)} {ONLY_CUSTOM}; method is {method}")
    if not aggregation.given(FIELD):
        return None
    at = aggregation.section(FIELD, ("file", "function", "sha256", "needs", "parameters", "round"))
    needs = at.texts("needs", (_NEED,), len(NEEDS))
    if at.given("round") != ("round" in needs):
        raise ResourceError(f"{at.path('round')} {ONLY_IF_NEEDED}")
    return CustomFunction(
        file=at.text("file", (_FILE,)),
        function=at.text("function", (_NAME,)),
        sha256=at.text("sha256", (_DIGEST,)),
        needs=tuple(need for need in NEEDS if need in needs),
        parameters=_parameters(at) if at.given("parameters") else {},
        round=at.integer("round", _ROUND_NUMBERS, None),
    )


def check_metrics(updates: UpdatesSpec, aggregation: AggregationSpec) -> None:
    """Reject a function that needs the metrics that its round discards. Raises ResourceError."""
    function = aggregation.custom
    if function is not None and "metrics" in function.needs and updates.metrics == NEVER:
        raise ResourceError(f"spec.updates.metrics {NEEDS_METRICS}")


def template_needs(template: Mapping[str, Any]) -> tuple[str, ...]:
    """Return what the function of a series' template needs, if any. Raises ResourceError."""
    aggregation = Fields(template, "spec.template", None).section("aggregation", None)
    return aggregation.section(FIELD, None).texts("needs", (_NEED,), len(NEEDS))


def _parameters(custom: Fields) -> dict[str, Value]:
    names = list(custom.mapping("parameters"))
    path = custom.path("parameters")
    if len(names) > MAX_PARAMETERS:
        raise ResourceError(f"{path} must have at most {MAX_PARAMETERS} entries, not {len(names)}")
    for name in names:
        if not isinstance(name, str) or not _NAME.holds(name):
            raise ResourceError(
                f"{path} has the key {describe_value(name)}, which {_NAME.description}"
            )
    at = custom.section("parameters", None)
    return {name: _value(at, name) for name in names if at.given(name)}


def _value(parameters: Fields, name: str) -> Value:
    """Read a parameter. kubectl sends 1.0 as 1, so both must give the same spec digest."""
    value = parameters.scalar(name)
    if isinstance(value, bool):
        return value
    if isinstance(value, str):
        return parameters.text(name, (_TEXT,))
    number = parameters.number(name)
    return int(number) if number.is_integer() and abs(number) <= _MAX_EXACT else number

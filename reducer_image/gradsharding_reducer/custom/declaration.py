"""Describe a user's function in resources, plans, tasks and manifests, without its code."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from gradsharding_reducer.document import Reader

NEEDS = ("shares", "sites", "metrics", "base", "round", "state", "gram")
"""The arguments that a function may name after its deltas."""

FILE_NAME = "[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}[.]py"
"""It has no slash, so that a task cannot name a file outside the reducer's folder."""

IDENTIFIER = "[A-Za-z_][A-Za-z0-9_]{0,62}"
SHA256 = "[0-9a-f]{64}"

FOLDER = "custom_methods"
"""The folder beside the reducer's package in an image or a Lambda package."""

FILE_VARIABLE = "GRADSHARDING_METHOD_FILE"
"""Gives a local reducer the one file that it may load, in place of that folder."""


class MethodError(Exception):
    """The user's function failed. The message names it, and the line if there is one."""


class MethodUnavailable(MethodError):
    """The function's file is missing, or is not the declared one."""


@dataclass(frozen=True, slots=True)
class CustomFunction:
    """The fields of ``spec.aggregation.custom``.

    Attributes:
        file: The name of the file, without a folder.
        function: The name of the function in that file.
        sha256: The hexadecimal digest of the file.
        needs: The arguments that the function names, in the order of ``NEEDS``.
        parameters: The values of its keyword-only arguments.
        round: The round's number, if the function needs it.
    """

    file: str
    function: str
    sha256: str
    needs: tuple[str, ...] = ()
    parameters: Mapping[str, int | float | str | bool] = field(default_factory=dict, hash=False)
    round: int | None = None

    def __str__(self) -> str:
        return f"{self.function} in {self.file}"

    def to_document(self) -> dict[str, Any]:
        """Convert to the JSON object of a resource, plan, task or manifest."""
        document: dict[str, Any] = {
            "file": self.file,
            "function": self.function,
            "sha256": self.sha256,
        }
        if self.needs:
            document["needs"] = list(self.needs)
        if self.parameters:
            document["parameters"] = dict(self.parameters)
        if self.round is not None:
            document["round"] = self.round
        return document


@dataclass(frozen=True, slots=True)
class Sites:
    """The facts about a round's sites that a function may need, in the order of the sources.

    Attributes:
        names: Each site's name.
        metrics: Each site's metrics. Empty unless the function needs them.
        squared_norms: Of each site's delta. Empty unless the function needs ``gram``.
        distances: Likewise, the squared distances of the pairs (0, 1), (0, 2), ... (1, 2), ...
    """

    names: tuple[str, ...]
    metrics: tuple[Mapping[str, float], ...] = ()
    squared_norms: tuple[float, ...] = ()
    distances: tuple[float, ...] = ()

    def to_document(self) -> dict[str, Any]:
        """Convert to the JSON object of a task."""
        return {
            "names": self.names,
            "metrics": [{"values": dict(values)} for values in self.metrics],
            "measured": [self.squared_norms, self.distances],
        }

    def suffice(self, function: CustomFunction, count: int) -> bool:
        """Check that these are the facts that the function needs about ``count`` sites."""
        measured = count if "gram" in function.needs else 0
        return (
            len(self.names) == count
            and len(self.metrics) == (count if "metrics" in function.needs else 0)
            and len(self.squared_norms) == measured
            and len(self.distances) == measured * (measured - 1) // 2
        )


def read_function(reader: Reader) -> CustomFunction:
    """Parse the result of ``CustomFunction.to_document``. Raises ContractError."""
    scalars = (int, float, str, bool)
    function = CustomFunction(
        file=_matching(reader, "file", FILE_NAME),
        function=_matching(reader, "function", IDENTIFIER),
        sha256=_matching(reader, "sha256", SHA256),
        needs=reader.strings("needs") if reader.has("needs") else (),
        parameters=reader.mapping("parameters", scalars) if reader.has("parameters") else {},
        round=reader.integer("round", 0) if reader.has("round") else None,
    )
    reader.end()
    if not set(function.needs) <= set(NEEDS):
        raise reader.fail(f".needs may contain only {', '.join(NEEDS)}")
    if ("round" in function.needs) != (function.round is not None):
        raise reader.fail(".round must be present if and only if the function needs it")
    return function


def read_sites(reader: Reader) -> Sites:
    """Parse the result of ``Sites.to_document``. Raises ContractError."""
    names = reader.strings("names")
    metrics = tuple(row.mapping("values", (int, float)) for row in reader.objects("metrics"))
    measured = reader.lists_of_numbers("measured")
    reader.end()
    if len(measured) != 2:
        raise reader.fail(".measured must list the norms and the distances")
    return Sites(names, metrics, *measured)


def _matching(reader: Reader, name: str, pattern: str) -> str:
    text = reader.string(name)
    if re.fullmatch(pattern, text) is None:
        raise reader.fail(f".{name} must match {pattern}")
    return text

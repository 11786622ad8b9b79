"""Format values for Markdown tables. The templates use these functions as filters."""

from __future__ import annotations

import re
import statistics
from typing import TYPE_CHECKING, Any

from jinja2 import Undefined

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

MISSING = "n/a"
"""Shown in place of a figure that the stored results lack."""

_LABELS = {
    "ours": "GradsSharding",
    "ours-int8": "GradsSharding, `Int8`",
    "ours-int1": "GradsSharding, `Int1`",
    "paper": "Paper",
    "lambda-fl": "λ-FL",
    "tree": "λ-FL",
    "lifl": "LIFL",
    "server": "Parameter server",
    "flower": "Flower",
    "nvflare": "NVFlare",
}


def label(system: str) -> str:
    """Return the display name of a system that is stored as, for example, ``tree full``."""
    kind, separator, variant = system.partition(" ")
    return _LABELS.get(kind, kind) + separator + variant


def number(value: float | Undefined | None, spec: str = ".3g", unit: float = 1) -> str:
    """Format ``value / unit``. None gives an empty cell."""
    if isinstance(value, Undefined):
        return MISSING
    if value is None:
        return ""
    # The "#" flag keeps trailing zeros, but also leaves a point after a whole number.
    return format(value / unit, spec).removesuffix(".")


def median(values: Sequence[float] | Undefined) -> float | Undefined:
    """Return the median, passing a missing value through."""
    return values if isinstance(values, Undefined) else statistics.median(values)


def processor(surroundings: Mapping[str, str]) -> str:
    """Return a short name for the processor of a run."""
    name = surroundings["machine"].partition(",")[0]
    return re.sub(r"\(R\)| Processor| @", "", name)


def setup(surroundings: Mapping[str, str]) -> str:
    """Name the release and the machine of a run, and say if it lacked the native kernels."""
    _, comma, size = surroundings["machine"].partition(",")
    text = f"release {surroundings['release']} on {processor(surroundings)}{comma}{size}"
    return f"{text}, with NumPy folds" if surroundings.get("kernels") == "numpy" else text


def releases(runs: Iterable[Mapping[str, Any]]) -> str:
    """Name the releases that these runs measured."""
    return " and ".join(sorted({run["surroundings"]["release"] for run in runs}))


def span(values: Sequence[float], spec: str = ".2f") -> str:
    """Format the range of the values, or one value if its ends look the same."""
    low = format(min(values), spec)
    high = format(max(values), spec)
    return low if low == high else f"{low} to {high}"


def spread(values: Sequence[float], spec: str = ".3g") -> str:
    """Format the median, followed by the range if there are several values."""
    text = format(statistics.median(values), spec)
    return f"{text} ({min(values):{spec}} to {max(values):{spec}})" if len(values) > 1 else text

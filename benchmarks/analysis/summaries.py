"""Reduce the results of the smaller benchmarks to the figures that pages show."""

from __future__ import annotations

from statistics import median
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


def scaling(rows: Sequence[Mapping[str, float]]) -> list[dict[str, float]]:
    """Return the median of every field for each number of clients and model size, smallest first."""
    groups: dict[tuple[float, float], list[Mapping[str, float]]] = {}
    for row in rows:
        groups.setdefault((row["clients"], row["model_bytes"]), []).append(row)
    return [
        {field: median(row[field] for row in group) for field in group[0]}
        for _, group in sorted(groups.items())
    ]


def paired_ratios(values: Sequence[float], references: Sequence[float]) -> list[float]:
    """Divide each value by the reference that was measured beside it."""
    return [value / reference for value, reference in zip(values, references, strict=True)]

"""Reduce the results of the scaling and slow-site benchmarks to table rows."""

from __future__ import annotations

from statistics import mean, median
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


def learning(curve: Sequence[Sequence[float]], seconds: float) -> dict[str, float | None]:
    """Summarize the time and accuracy of each model, from the initial one to ``seconds``.

    The final accuracy is the mean of the last minute's models, because late updates make it oscillate.
    """
    last = [accuracy for time, accuracy in curve if time >= seconds - 60] or [curve[-1][1]]
    return {
        "seconds_to_first": next((time for time, value in curve if value != curve[0][1]), None),
        "seconds_to_90": next((time for time, accuracy in curve if accuracy >= 0.9), None),
        "final": mean(last),
        "low": min(last),
        "high": max(last),
    }

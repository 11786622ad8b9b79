"""Arrange the stored runs of ``whole_round`` for the pages."""

from __future__ import annotations

from statistics import median
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    Run = Mapping[str, Any]

_CASES = ("small", "large", "limited")
_SYSTEMS = ("ours", "nvflare", "flower")
_ENCODINGS = ("F32", "float16", "Int8", "Int4", "Int1")
_STORES = {"embedded": "embedded store", "minio": "MinIO", "folder": "`simulate`"}


def cases(runs: Iterable[Run]) -> dict[str, list[dict[str, Any]]]:
    """Return the rows of each measured case by its title, ours first.

    A row has its run's options and results.
    """
    rows = [{**run["options"], **run["results"]} for run in runs]
    rows = [row for row in rows if row["system"] in _SYSTEMS]
    rows.sort(key=lambda row: _ENCODINGS.index(row["encoding"]))
    rows.sort(key=lambda row: (_SYSTEMS.index(row["system"]), row["store"]))
    tables = {}
    for case in _CASES:
        own = [row for row in rows if row["case"] == case]
        for row in own:
            tables.setdefault(_title(row), []).append(row | {"variant": _variant(row)})
    return tables


def interleaved(runs: Iterable[Run], reference: str = "nvflare") -> list[dict[str, Any]]:
    """Return one row for each cell of a run with ``--repeats``, in the order of measurement.

    ``seconds`` holds the median round of each repetition. ``ratios`` divides each of those by the
    median of the ``reference`` system in the same repetition, so that both met the same conditions.
    It is empty if that system was not measured.
    """
    by_cell: dict[tuple[str, ...], list[dict[str, Any]]] = {}
    for run in runs:
        row = {**run["options"], **run["results"]}
        cell = tuple(row[name] for name in ("case", "system", "encoding", "store"))
        by_cell.setdefault(cell, []).append(row)
    rows = []
    for repetitions in by_cell.values():
        first = repetitions[0]
        seconds = [median(repetition["seconds"]) for repetition in repetitions]
        rows.append(
            first | {"title": _title(first), "variant": _variant(first), "seconds": seconds}
        )
    for row in rows:
        divisors = next(
            (other["seconds"] for other in rows if _is_reference(other, row, reference)), []
        )
        row["ratios"] = [own / other for own, other in zip(row["seconds"], divisors, strict=False)]
    return rows


def preferring(
    repeated: Iterable[dict[str, Any]], single: Mapping[str, list[dict[str, Any]]]
) -> dict[str, list[dict[str, Any]]]:
    """Merge the rows of ``interleaved`` into the tables of ``cases``, so that each cell has one row.

    A repeated measurement replaces a single one, because times vary widely between runs.
    """
    tables = {
        title: {(row["system"], row["variant"]): row for row in rows}
        for title, rows in single.items()
    }
    for row in repeated:
        if row["system"] in _SYSTEMS:
            tables.setdefault(row["title"], {})[row["system"], row["variant"]] = row
    return {title: list(rows.values()) for title, rows in tables.items()}


def _is_reference(other: Run, row: Run, system: str) -> bool:
    if (other["case"], other["system"]) != (row["case"], system):
        return False
    is_framework = other["store"] is None
    return is_framework or (other["encoding"], other["store"]) == (row["encoding"], row["store"])


def _title(row: Run) -> str:
    size = row["bytes"]
    title = f"{size >> 20} MiB" if size >> 20 else f"{size // 1000} kB"
    if row["case"] == "bare":
        return f"{title} with minimal training and no save by NVFlare"
    return f"{title} at {row['megabits']} Mbit/s" if row["megabits"] else title


def _variant(row: Run) -> str:
    if "version" not in row:
        return f"{row['encoding']}, {_STORES[row['store']]}"
    return row["version"] if row["encoding"] == "F32" else f"{row['version']}, {row['encoding']}"

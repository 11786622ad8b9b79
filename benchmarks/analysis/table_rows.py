"""Reduce the stored rounds of the paper's table to one row per model and system."""

from __future__ import annotations

from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

from analysis.table_cells import MAX_MIB, MODELS, SYSTEMS, cells, needed_mib, sequential_bytes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

NOT_RUN = "not run"
TOO_LARGE = "over 10 GiB"


class Row(NamedTuple):
    """Medians over a cell's rounds. ``usd`` is the cost of 1,000 rounds."""

    rounds: int
    functions: int
    memory_mib: int
    at_once: int
    seconds: float
    elapsed_seconds: float
    usd: float
    idle_share: float


class ModelRows(NamedTuple):
    """One model's rows by system. ``absent`` gives the reason for each system without a row."""

    title: str
    surroundings: Mapping[str, str]
    plan: Mapping[str, float]
    rows: dict[str, Row]
    absent: dict[str, str]
    concurrent: dict[str, Row]
    sequential_bytes: dict[str, float]


def models(runs: Mapping[str, Any]) -> dict[str, ModelRows]:
    """Return every model of the table, whether or not it was measured."""
    found = {}
    for name, model in MODELS.items():
        run = runs.get(name, {})
        rows = _rows(run.get("in_turns", {}))
        absent = {system: NOT_RUN for system in model.systems if system not in rows}
        if needed_mib(model) > MAX_MIB:
            absent |= {"lambda-fl": TOO_LARGE, "lifl": TOO_LARGE}
        plan = run.get("plan", {})
        possible = cells(model, plan["shards"], plan["memory_mib"]) if plan else {}
        found[name] = ModelRows(
            title=f"{model.layout.name}, {model.layout.mebibytes:,} MiB",
            surroundings=run.get("surroundings", {}),
            plan=plan,
            rows=rows,
            absent=absent,
            concurrent=_rows(run.get("concurrent", {})),
            sequential_bytes={
                system: sequential_bytes(model, possible[system], row.functions)
                for system, row in rows.items()
            },
        )
    return found


def _rows(saved: Mapping[str, Any]) -> dict[str, Row]:
    return {system: _row(saved[system]) for system in SYSTEMS if system in saved}


def _row(rounds: Sequence[Mapping[str, Any]]) -> Row:
    def middle(field: str) -> float:
        return median(result[field] for result in rounds)

    functions = len(rounds[0]["function_seconds"])
    return Row(
        rounds=len(rounds),
        functions=functions,
        memory_mib=rounds[0]["memory_mib"],
        at_once=min(functions, max(result["at_once"] for result in rounds)),
        seconds=middle("seconds"),
        elapsed_seconds=middle("elapsed_seconds"),
        usd=1000 * middle("usd"),
        idle_share=middle("idle_share"),
    )

"""Reduce the stored rounds of the paper's table to one row per model and system."""

from __future__ import annotations

from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

from analysis.estimates import clients_usd_of
from analysis.table_cells import (
    CLIENTS,
    MAX_MIB,
    MODELS,
    SYSTEMS,
    cells,
    model_of,
    needed_mib,
    run_name,
    sequential_bytes,
)

from gradsharding.platforms.aws_lambda.prices import PRICES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

NOT_RUN = "not run"
TOO_LARGE = "over 10 GiB"


class Row(NamedTuple):
    """Medians over a cell's rounds. Costs are for 1,000 rounds, and ``usd`` is the aggregation's."""

    rounds: int
    functions: int
    memory_mib: int
    at_once: int
    seconds: float
    elapsed_seconds: float
    usd: float
    clients_usd: float
    idle_share: float
    surroundings: Mapping[str, str] | None
    """Set if the row comes from an earlier run than the model's other rows."""

    @property
    def total_usd(self) -> float:
        """Return the cost of the aggregation and the clients' requests."""
        return self.usd + self.clients_usd


class ModelRows(NamedTuple):
    """One model's rows by system. ``absent`` gives the reason for each system without a row."""

    title: str
    surroundings: Mapping[str, str]
    plan: Mapping[str, float]
    rows: dict[str, Row]
    absent: dict[str, str]
    concurrent: dict[str, Row]
    sequential_bytes: dict[str, float]

    @property
    def published(self) -> Row | None:
        """Return the row that is closest to the paper's published configuration."""
        return self.rows.get("paper-memory") or self.rows.get("paper")


def models(runs: Mapping[str, Any], variant: str | None = None) -> dict[str, ModelRows]:
    """Return every model of the main table or of a variant, whether or not it was measured."""
    found = {}
    for name in MODELS:
        model = model_of(name, variant)
        run = runs.get(run_name(name, variant), {})
        rows = _rows(name, run.get("in_turns", {}))
        absent = {system: NOT_RUN for system in model.systems if system not in rows}
        if needed_mib(model) > MAX_MIB and not variant:
            absent |= {"lambda-fl": TOO_LARGE, "lifl": TOO_LARGE}
        plan = run.get("plan", {})
        possible = cells(model, plan["shards"], plan["memory_mib"]) if plan else {}
        found[name] = ModelRows(
            title=f"{model.layout.name}, {model.layout.mebibytes:,} MiB",
            surroundings=run.get("surroundings", {}),
            plan=plan,
            rows=rows,
            absent=absent,
            concurrent=_rows(name, run.get("concurrent", {})),
            sequential_bytes={
                system: sequential_bytes(model, possible[system], row.functions)
                for system, row in rows.items()
            },
        )
    return found


def clients_usd(model: str, system: str, functions: int) -> float:
    """Return the price of the requests with which all clients upload and download in one round."""
    if system.startswith("ours"):
        return clients_usd_of(model)
    # The paper's clients write and read one object per shard, and a tree's clients a single one.
    objects = functions if system.startswith("paper") else 1
    return CLIENTS * objects * (PRICES.put + PRICES.get)


def _rows(model: str, saved: Mapping[str, Any]) -> dict[str, Row]:
    return {system: _row(model, system, saved[system]) for system in SYSTEMS if system in saved}


def _row(model: str, system: str, rounds: Sequence[Mapping[str, Any]]) -> Row:
    def middle(field: str) -> float:
        return median(result[field] for result in rounds)

    functions = rounds[0]["functions"]
    return Row(
        rounds=len(rounds),
        functions=functions,
        memory_mib=rounds[0]["memory_mib"],
        at_once=min(functions, max(result["at_once"] for result in rounds)),
        seconds=middle("seconds"),
        elapsed_seconds=middle("elapsed_seconds"),
        usd=1000 * middle("usd"),
        clients_usd=1000 * clients_usd(model, system, functions),
        idle_share=middle("idle_share"),
        surroundings=rounds[0].get("surroundings"),
    )

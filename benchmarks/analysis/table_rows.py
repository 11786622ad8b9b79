"""Reduce the stored rounds of the paper's table to one row per model and system."""

from __future__ import annotations

from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

from analysis.estimates import clients_usd_of, is_from_0_8
from analysis.table_cells import (
    CLIENTS,
    MODELS,
    PAPER_SIZES,
    SYSTEMS,
    cells,
    model_of,
    run_name,
    sequential_bytes,
)

from gradsharding.planning.estimates.cost import of_readers, of_updates
from gradsharding.planning.estimates.recommendation import fast_memory, memory_candidates
from gradsharding.platforms.aws_lambda.prices import PRICES
from gradsharding_reducer.encoding import stored_bytes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


class Row(NamedTuple):
    """Medians over a cell's rounds. Costs are for 1,000 rounds, and ``usd`` is the aggregation's."""

    rounds: int
    functions: int
    memory_mib: int
    at_once: int
    seconds: float
    elapsed_seconds: float
    function_seconds: float
    """The time of the slowest function."""
    usd: float
    clients_usd: float
    idle_share: float
    surroundings: Mapping[str, str] | None
    """Set if the row comes from an earlier run than the model's other rows."""
    sample: int | None
    """Set if only this many of the functions ran."""
    encoding: str | None
    max_concurrency: int | None
    estimate: Mapping[str, float] | None
    """The seconds and dollars that ``plan`` predicted for one round, without the clients' requests."""

    @property
    def total_usd(self) -> float:
        """Return the cost of the aggregation and the clients' requests."""
        return self.usd + self.clients_usd


class ModelRows(NamedTuple):
    """One model's rows by system."""

    title: str
    surroundings: Mapping[str, str]
    plan: Mapping[str, float]
    rows: dict[str, Row]
    concurrent: dict[str, Row]
    sequential_bytes: dict[str, float]

    @property
    def current(self) -> dict[str, Row]:
        """Return the rows of the latest run, which share a release and a machine."""
        return {system: row for system, row in self.rows.items() if not row.surroundings}

    @property
    def earlier(self) -> dict[str, Row]:
        """Return the rows that only an earlier run has measured."""
        return {system: row for system, row in self.rows.items() if row.surroundings}

    @property
    def best_paper(self) -> Row | None:
        """Choose the paper's size by the rule of ``plan``, or return None if a size was not run."""
        rows = self.current
        if "paper-our-shards" not in rows:
            return None
        least_mib = rows["paper-our-shards"].memory_mib
        by_size = {row.memory_mib: row for system, row in rows.items() if system in PAPER_SIZES}
        if any(size not in by_size for size in memory_candidates(least_mib)):
            return None
        return by_size[fast_memory(lambda size: by_size[size].seconds, least_mib)]

    def composed_ratio(self, system: str) -> float:
        """Return a system's composed time divided by the time of its concurrent round."""
        return self.current[system].seconds / self.concurrent[system].elapsed_seconds


def models(runs: Mapping[str, Any], variant: str | None = None) -> dict[str, ModelRows]:
    """Return every model of the main table or of a variant, whether or not it was measured."""
    found = {}
    for name in MODELS:
        model = model_of(name, variant)
        run = runs.get(run_name(name, variant), {})
        rows = _rows(name, run, "in_turns")
        plan = run.get("plan", {})
        possible = cells(model, plan["shards"]) if plan else {}
        found[name] = ModelRows(
            title=f"{model.layout.name}, {model.layout.mebibytes:,} MiB",
            surroundings=run.get("surroundings", {}),
            plan=plan,
            rows=rows,
            concurrent=_rows(name, run, "concurrent"),
            sequential_bytes={
                system: sequential_bytes(model, possible[system], row.functions)
                for system, row in rows.items()
                if system in possible
            },
        )
    return found


def clients_usd(
    model: str, system: str, functions: int, encoding: str | None = None, *, is_on_aws: bool = False
) -> float:
    """Return the price of the requests with which all clients upload and download in one round."""
    if encoding:
        layout = MODELS[model].layout
        encoded_bytes = stored_bytes(encoding, layout.elements)
        puts = of_updates(encoded_bytes, CLIENTS, is_on_aws=is_on_aws).puts
        gets = of_readers(CLIENTS, layout.size, patch_bytes=encoded_bytes)
        return puts * PRICES.put + gets * PRICES.get
    if system.startswith("ours"):
        return clients_usd_of(model, is_on_aws=is_on_aws)
    # The paper's clients write and read one object per shard, and a tree's clients a single one.
    objects = functions if system.startswith("paper") else 1
    return CLIENTS * objects * (PRICES.put + PRICES.get)


def _rows(model: str, run: Mapping[str, Any], section: str) -> dict[str, Row]:
    saved = run.get(section, {})
    surroundings = run.get("surroundings", {})
    return {
        system: _row(model, system, saved[system], surroundings)
        for system in SYSTEMS
        if system in saved
    }


def _row(
    model: str, system: str, rounds: Sequence[Mapping[str, Any]], surroundings: Mapping[str, str]
) -> Row:
    def middle(field: str) -> float:
        return median(result[field] for result in rounds)

    functions = rounds[0]["functions"]
    encoding = rounds[0].get("encoding")
    # Sites' requests are calculated, so use the parts that the measured release sends to AWS.
    has_aws_parts = is_from_0_8(rounds[0].get("surroundings", surroundings))
    return Row(
        rounds=len(rounds),
        functions=functions,
        memory_mib=rounds[0]["memory_mib"],
        at_once=min(functions, max(result["at_once"] for result in rounds)),
        seconds=middle("seconds"),
        elapsed_seconds=middle("elapsed_seconds"),
        function_seconds=median(max(result["function_seconds"]) for result in rounds),
        usd=1000 * middle("usd"),
        clients_usd=1000 * clients_usd(model, system, functions, encoding, is_on_aws=has_aws_parts),
        idle_share=middle("idle_share"),
        surroundings=rounds[0].get("surroundings"),
        sample=rounds[0].get("sample"),
        encoding=encoding,
        max_concurrency=rounds[0].get("max_concurrency"),
        estimate=rounds[0].get("estimate"),
    )

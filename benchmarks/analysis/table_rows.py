"""Reduce the stored rounds of the paper's comparison to one row per cell, and compare the rows."""

from __future__ import annotations

from collections import defaultdict
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

from analysis.estimates import HEADER_BYTES
from analysis.estimates import clients_usd as transfers_usd
from analysis.table_cells import (
    BASELINES,
    CLIENTS,
    CONCURRENT,
    DEFAULT,
    EQUAL_COST,
    FROM_LAST_UPDATE,
    IN_TURNS,
    MODELS,
    OURS,
    SAMPLE,
    SYSTEMS,
    Cell,
    needed_mib,
)

from gradsharding._coordinator.planning.estimates.cost import of_readers, of_updates
from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES, function_usd
from gradsharding_reducer.encoding import stored_bytes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from harness.layouts import Layout

SMALL_READS = 4
"""The reads of one site in a round that transfer neither its update nor the model."""


class Row(NamedTuple):
    """Medians over a cell's rounds. Costs are for 1,000 rounds, and ``usd`` is the aggregation's."""

    cell: Cell
    mode: str
    functions: int
    times: list[float]
    function_seconds: float
    usd: float
    clients_usd: float

    @property
    def seconds(self) -> float:
        """Return the median time of a round."""
        return median(self.times)

    @property
    def total_usd(self) -> float:
        """Return the cost of the aggregation and the clients' requests."""
        return self.usd + self.clients_usd


class ModelRows(NamedTuple):
    """One model's sampled rows, and the whole rounds that check them."""

    title: str
    layout: Layout
    surroundings: Mapping[str, str]
    rows: list[Row]
    whole: list[Row]
    from_last_update: Row | None
    """Our default in a round that was waiting."""
    on_aws: Mapping[Cell, float]

    @property
    def tree_mib(self) -> int:
        """Return the memory that a tree's function needs."""
        return needed_mib(self.layout)

    def of(self, *systems: str, limit: int | None = None) -> list[Row]:
        """Return the rows of these systems, by their limit on functions and then by memory."""
        rows = [row for row in self.rows if row.cell.system in systems]
        return [row for row in rows if limit in (None, row.cell.limit)]

    def at(self, system: str, limit: int, memory_mib: int) -> Row | None:
        """Return one cell's row, if it was measured."""
        cell = Cell(system, limit, memory_mib)
        return next((row for row in self.rows if row.cell == cell), None)

    @property
    def default(self) -> Row | None:
        """Return our row with the default settings."""
        return self.at(*DEFAULT)

    @property
    def rival(self) -> Row:
        """Return the row of the paper's algorithm with which our default is compared."""
        return at_equal_cost(self.of("paper"), self.default)

    @property
    def lead(self) -> float:
        """Return that row's time as a multiple of our default's."""
        return self.rival.seconds / self.default.seconds

    @property
    def lead_at_rivals_cost(self) -> float:
        """Return the lead over the fastest setting that costs about as much as that row."""
        return at_equal_cost(self.of("paper"), self.rival).seconds / self.default.seconds

    def cheapest(self, *systems: str) -> Row | None:
        """Return the row of these systems with the lowest total cost."""
        return min(self.of(*systems), key=lambda row: row.total_usd, default=None)

    def fastest(self, *systems: str) -> Row | None:
        """Return the row of these systems with the shortest time."""
        return min(self.of(*systems), key=lambda row: row.seconds, default=None)

    def closest(self, baseline: Row) -> Row:
        """Return our plain row whose worse ratio to a baseline's time and cost is the lowest."""
        return min(self.of("ours"), key=lambda row: _worse_ratio(row, baseline))

    @property
    def unmatched(self) -> list[Row]:
        """Return the baselines' rows that no plain round of ours matches in both time and cost."""
        return [row for row in self.of(*BASELINES) if _worse_ratio(self.closest(row), row) > 1]

    @property
    def beside_aws(self) -> list[tuple[Row, float]]:
        """Return the rows of the settings that the paper has timed, each with its seconds on AWS."""
        found = ((self.at(*cell), seconds) for cell, seconds in self.on_aws.items())
        return [(row, seconds) for row, seconds in found if row is not None]


def models(runs: Mapping[str, Any]) -> dict[str, ModelRows]:
    """Return the measured models, smallest first."""
    found = {}
    for name, model in MODELS.items():
        if name not in runs:
            continue
        rows = rows_of(model.layout, runs[name]["rounds"])
        found[name] = ModelRows(
            title=model.title,
            layout=model.layout,
            surroundings=runs[name]["surroundings"],
            rows=[row for row in rows if row.mode == SAMPLE],
            whole=[row for row in rows if row.mode in (IN_TURNS, CONCURRENT)],
            from_last_update=next((row for row in rows if row.mode == FROM_LAST_UPDATE), None),
            on_aws=model.on_aws,
        )
    return found


def at_equal_cost(baseline: Sequence[Row], ours: Row) -> Row:
    """Return the fastest row that costs about as much as ours or less, or else the cheapest."""
    affordable = [row for row in baseline if row.total_usd <= EQUAL_COST * ours.total_usd]
    if not affordable:
        return min(baseline, key=lambda row: row.total_usd)
    return min(affordable, key=lambda row: row.seconds)


def clients_usd(layout: Layout, cell: Cell, clients: int = CLIENTS) -> float:
    """Return the price of the requests with which all clients upload and download in one round."""
    if cell.system not in OURS:  # A baseline's clients write and read one object per shard.
        return clients * cell.limit * (PRICES.put + PRICES.get)
    small_reads_usd = clients * SMALL_READS * PRICES.get
    if not cell.encoding:
        return small_reads_usd + transfers_usd(layout.size + HEADER_BYTES, clients)
    encoded_bytes = stored_bytes(cell.encoding, layout.elements)
    puts = of_updates(encoded_bytes, clients, is_on_aws=True).puts
    gets = of_readers(clients, layout.size, patch_bytes=encoded_bytes)
    return small_reads_usd + puts * PRICES.put + gets * PRICES.get


def with_counted_requests(row: Row, site: Mapping[str, int]) -> Row:
    """Return a row in which each client makes the ``gets`` and ``puts`` that one was seen to make."""
    site_usd = site["gets"] * PRICES.get + site["puts"] * PRICES.put
    return row._replace(clients_usd=1000 * CLIENTS * site_usd)


def _worse_ratio(row: Row, baseline: Row) -> float:
    return max(row.seconds / baseline.seconds, row.total_usd / baseline.total_usd)


def rows_of(
    layout: Layout, rounds: Sequence[Mapping[str, Any]], clients: int = CLIENTS
) -> list[Row]:
    """Return one row for the saved rounds of each cell and mode."""
    groups = defaultdict(list)
    for saved in rounds:
        cell = Cell(saved["system"], saved["limit"], saved["memory_mib"])
        groups[cell, saved["mode"]].append(saved)
    rows = [
        Row(
            cell=cell,
            mode=mode,
            functions=group[0]["functions"],
            times=[saved["seconds"] for saved in group],
            function_seconds=median(saved["function_seconds"] for saved in group),
            usd=1000 * median(map(_aggregation_usd, group)),
            clients_usd=1000 * clients_usd(layout, cell, clients),
        )
        for (cell, mode), group in groups.items()
    ]
    return sorted(rows, key=lambda row: (SYSTEMS.index(row.cell.system), row.cell))


def _aggregation_usd(saved: Mapping[str, Any]) -> float:
    gb_seconds = saved["billed_seconds"] * saved["memory_mib"] / 1024
    requests_usd = saved["gets"] * PRICES.get + saved["puts"] * PRICES.put
    return function_usd(gb_seconds, saved["invocations"]) + requests_usd

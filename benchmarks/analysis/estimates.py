"""Evaluate the planner's cost model for the tables of the cost page."""

from __future__ import annotations

from dataclasses import replace
from math import comb
from typing import TYPE_CHECKING, Any, NamedTuple

from analysis.planned_rounds import PlannedRound
from analysis.table_cells import MODELS, OURS

from gradsharding._coordinator.planning.estimates.cost import Work, effort, of_readers, of_updates
from gradsharding._coordinator.planning.sizing.cheapest import CPU_TO_COMPARE, CPU_TO_SORT
from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES, RATES, egress_usd
from gradsharding._tools.plans.waiting_cost import HOUR, WaitingCost, waiting_cost
from gradsharding_reducer.encoding import stored_bytes

if TYPE_CHECKING:
    from collections.abc import Mapping

CLIENTS = 20
HEADER_BYTES = 8_000


class Prediction(NamedTuple):
    """Today's estimate for a measured round. The errors are shares of the measured figures."""

    planned: PlannedRound
    time_error: float
    cost_error: float


def predictions(table: Mapping[str, Any]) -> list[Prediction]:
    """Estimate each of our measured rounds, given ``table_rows.models``.

    They start with all updates stored, so they take a little longer than what ``plan`` estimates.
    """
    found = []
    for model in table.values():
        for row in model.of(*OURS):
            cell = row.cell
            planned = PlannedRound(
                model.layout, CLIENTS, cell.encoding, cell.memory_mib, cell.limit
            )
            prediction = Prediction(
                planned,
                time_error=planned.seconds / row.seconds - 1,
                cost_error=1000 * planned.usd / row.usd - 1,
            )
            found.append(prediction)
    return found


def egress_per_round(model: str, encoding: str = "F32") -> float:
    """Return the charge if every client downloads a model of the paper's table, or its patch."""
    elements = MODELS[model].layout.elements
    return egress_usd(CLIENTS, stored_bytes(encoding, elements))


def clients_usd(size: int, clients: int = CLIENTS) -> float:
    """Return the price of the requests with which clients upload and download a file each."""
    puts = of_updates(size, clients, is_on_aws=True).puts
    return puts * PRICES.put + of_readers(clients, size) * PRICES.get


def invited_round_usd(counted: Mapping[str, float]) -> float:
    """Return the price of an ``invited_series`` round: its counted requests, and its functions."""
    functions_usd = PlannedRound(MODELS["resnet18"].layout, CLIENTS).functions_usd
    return functions_usd + counted["gets"] * PRICES.get + counted["puts"] * PRICES.put


def round_seconds(model: str, cpu_slowdown: int = 1) -> float:
    """Estimate a round on 16 functions of 256 MiB whose cores are this many times slower."""
    platform = RATES.platform
    assert platform.mib_per_processor is not None
    slower = replace(platform, mib_per_processor=platform.mib_per_processor * cpu_slowdown)
    work = Work(MODELS[model].layout.size, HEADER_BYTES, CLIENTS, 300)
    return effort(work, 256, 16, 16, replace(RATES, platform=slower)).seconds


def fold_slowdowns(run: Mapping[str, Any]) -> tuple[float, float]:
    """Return the CPU time of sorting and of distances in a ``methods`` run, over the planner's."""
    updates = run["options"]["sources"]
    sorting = _seconds_beyond_mean(run["results"]["FedMedian"]["F32"])
    distances = _seconds_beyond_mean(run["results"]["Distances"]["F32"])
    per_pair = distances * updates / comb(updates, 2)
    return sorting / CPU_TO_SORT, per_pair / CPU_TO_COMPARE


def _seconds_beyond_mean(fold: Mapping[str, float]) -> float:
    """Return a fold's CPU seconds per byte, without those of the mean, which reading includes."""
    return (1 - fold["ratio"]) / (fold["mb_per_second"] * 1e6)


def waiting_hour(multipart_rounds: int = 0) -> WaitingCost:
    """Return the planner's price for an hour of polling with invited sites."""
    return waiting_cost(CLIENTS, has_members=True, multipart_rounds=multipart_rounds)


def break_even_seconds(round_usd: float, server_usd_per_hour: float) -> int | None:
    """Return the training time from which a round with its polls is cheaper than a rented server.

    The sites are invited, so each gets a view of the manifest.
    The time is rounded up to 10 s, and None if it exceeds an hour.
    """
    views_usd = CLIENTS * PRICES.put
    for seconds in range(10, int(HOUR), 10):
        polls_usd = waiting_cost(CLIENTS, has_members=True, seconds=seconds).usd
        if round_usd + views_usd + polls_usd <= server_usd_per_hour * seconds / HOUR:
            return seconds
    return None

"""Model the size from which sharding is cheaper than a tree, for 20 clients.

Billed time has three coefficients, fitted to the cost trials of ``side_by_side``: seconds per invocation, CPU
seconds per GB, and transfer seconds per GB::

    billed = start * calls + processor * (read + WRITE_FACTOR * written) / share + moving * (read + written)

There is one fit for functions that load whole objects, and one for those that run the reducer. Memory and request
counts follow from each system's structure.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from math import ceil
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from baselines.catalog import SHARDS
from baselines.systems import Tree
from harness import layouts
from harness.functions import MB_PER_PROCESSOR
from harness.results import COST, Trial
from harness.updates import Workload

from analysis.billing import billed_seconds
from analysis.memory import likely_mib
from gradsharding.planning.estimates.cost import Work
from gradsharding.planning.sizing.cheapest import CPU_TO_READ, CPU_TO_WRITE
from gradsharding.platforms.aws_lambda.prices import PRICES, estimate, function_usd

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

MIB, GB = 1 << 20, 10**9
CLIENTS = 20
OURS, PAPER, TREE = f"ours M={SHARDS}", f"paper M={SHARDS}", "tree published"
SYSTEMS = (OURS, PAPER, TREE, "tree full", "tree streamed", "lifl published")
WHOLE_OBJECTS = (PAPER, TREE, "lifl published")

WRITE_FACTOR = 1 + CPU_TO_WRITE / CPU_TO_READ
"""The CPU time of a written byte, which is also hashed, relative to a read one. Taken from the planner."""

MIN_MIB = 128
SEARCHED_MIB = range(8, 1025)
"""The model sizes in which crossovers are searched."""

_HEADER_BYTES = 16 << 10


class Usage(NamedTuple):
    """The resources that one round uses."""

    memory_mib: int
    calls: int
    read: float
    written: float
    gets: int
    puts: int


@dataclass(frozen=True)
class Coefficients:
    """The fitted coefficients of one family of functions."""

    start: float
    processor: float
    moving: float

    def billed(self, calls: float, read: float, written: float, memory_mib: float) -> float:
        """Return the total duration of all invocations."""
        terms = _terms(calls, read, written, memory_mib)
        return float(np.dot(terms, (self.start, self.processor, self.moving)))


def fit(trials: Sequence[Trial]) -> dict[str, Coefficients] | None:
    """Return the coefficients for each system, or None if a family has too few trials."""
    from scipy.optimize import nnls

    found: dict[str, Coefficients] = {}
    for family in (WHOLE_OBJECTS, tuple(s for s in SYSTEMS if s not in WHOLE_OBJECTS)):
        rows = [t for t in measured(trials) if t.system in family]
        if len({t.work for t in rows}) < 2 or len(rows) < 4:
            return None
        terms = [
            [
                term / billed_seconds(t)
                for term in _terms(t.calls, t.bytes_out, t.bytes_in, t.memory_mib)
            ]
            for t in rows
        ]
        coefficients, _ = nnls(np.array(terms), np.ones(len(rows)))
        found |= dict.fromkeys(family, Coefficients(*map(float, coefficients)))
    return found


def measured(trials: Sequence[Trial]) -> list[Trial]:
    """Return the cost trial with the median billed time for each modeled system and F32 workload."""
    groups: dict[tuple[str, str], list[Trial]] = {}
    for trial in trials:
        is_modeled = trial.system in SYSTEMS and not trial.work.startswith("BF16")
        if trial.experiment == COST and is_modeled and not trial.oom:
            groups.setdefault((trial.system, trial.work), []).append(trial)
    return [sorted(rows, key=billed_seconds)[len(rows) // 2] for rows in groups.values()]


@cache
def usage(system: str, size: int) -> Usage:
    """Return the resources of one round with a model of ``size`` bytes."""
    read = float(size * CLIENTS)
    if system == OURS:
        work = Work(size, _HEADER_BYTES, CLIENTS, readers=0)
        ours = estimate(work, MIN_MIB, SHARDS, SHARDS)
        return Usage(MIN_MIB, ours.shards, read, size, ours.gets, ours.puts - CLIENTS)
    memory_mib = max(MIN_MIB, ceil(likely_mib(system, CLIENTS, size)))
    if system == PAPER:
        return Usage(memory_mib, SHARDS, read, size, SHARDS * CLIENTS, SHARDS)
    tree = Tree(*system.split())
    workload = Workload(layouts.small(size // 4), CLIENTS)
    calls = [call for level in tree.levels(workload, "") for call in level]
    sources = sum(len(call.sources) for call in calls)
    # Assume the minimum of requests: a purpose-built tree would not need the reducer's extra ones.
    return Usage(memory_mib, len(calls), sources * size, len(calls) * size, sources, len(calls))


def usd(
    system: str, size: int, coefficients: Mapping[str, Coefficients], with_clients: bool = False
) -> float:
    """Return the cost of one round, optionally with the clients' uploads and downloads."""
    one = usage(system, size)
    seconds = coefficients[system].billed(one.calls, one.read, one.written, one.memory_mib)
    found = function_usd(seconds * one.memory_mib / 1024, one.calls)
    found += one.gets * PRICES.get + one.puts * PRICES.put
    if with_clients:
        objects = CLIENTS * (SHARDS if system == PAPER else 1)
        found += objects * (PRICES.get + PRICES.put)
    return found


def crossing(
    other: str, cheaper: str, coefficients: Mapping[str, Coefficients], with_clients: bool
) -> int | None:
    """Return the size in MiB from which ``cheaper`` costs less than ``other``, or None if it never does.

    Planning each size is slow, so this descends in coarse steps and then refines the last one.
    """

    def loses(mebibytes: int) -> bool:
        costs = [
            usd(name, mebibytes * MIB, coefficients, with_clients) for name in (cheaper, other)
        ]
        return costs[0] >= costs[1]

    smallest, largest, step = SEARCHED_MIB[0], SEARCHED_MIB[-1], 32
    coarse = next(filter(loses, range(largest, smallest - 1, -step)), smallest - 1)
    if coarse == largest:
        return None
    return 1 + next(filter(loses, range(coarse + step, coarse, -1)), coarse)


def summarize(trials: Sequence[Trial]) -> dict[str, Any] | None:
    """Return the modeled costs by size, the crossover sizes and the range of the fit's residuals.

    Returns None if there are too few trials for a fit.
    """
    coefficients = fit(trials)
    if coefficients is None:
        return None
    residuals = [
        coefficients[t.system].billed(t.calls, t.bytes_out, t.bytes_in, t.memory_mib)
        / billed_seconds(t)
        - 1
        for t in measured(trials)
    ]
    return {
        "costs": {
            layout.mebibytes: {
                system: 1000 * usd(system, layout.size, coefficients) for system in SYSTEMS
            }
            for layout in layouts.crossover()
        },
        "cheaper_from": {
            system: [crossing(system, OURS, coefficients, clients) for clients in (False, True)]
            for system in (PAPER, TREE, "tree streamed")
        },
        "searched": (SEARCHED_MIB[0], SEARCHED_MIB[-1]),
        "residuals": (min(residuals), max(residuals)),
    }


def _terms(calls: float, read: float, written: float, memory_mib: float) -> tuple[float, ...]:
    share = min(1.0, memory_mib / MB_PER_PROCESSOR)
    return calls, (read + WRITE_FACTOR * written) / GB / share, (read + written) / GB

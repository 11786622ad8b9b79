"""Reduce the trials of the comparison to one row per workload and system."""

from __future__ import annotations

from dataclasses import dataclass, replace
from statistics import median, median_low
from typing import TYPE_CHECKING, NamedTuple

from analysis.billing import billed_mib, dollars, gb_seconds, ratios, requests
from baselines.systems import Tree
from harness.results import MEMORY_CAP
from harness.updates import workload_named

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from harness.results import Trial


@dataclass(frozen=True)
class Row:
    """One system on one workload. Values are medians over the repetitions, except for maxima of
    memory and error. Costs are US dollars per 1,000 rounds.

    Ratios divide by the table's first GradsSharding row, and are None if it has none.
    """

    cap_mib: int
    billed_mib: int
    repeats: int
    seconds: list[float]
    time_ratio: float | None
    store_cpu_seconds: float | None
    total_peak: int
    largest_peak: int
    gets: int
    puts: int
    gb_seconds: float
    usd: float
    requests_usd: float
    cost_ratio: float | None
    minimal_cost_ratio: float | None
    """For trees that run the reducer: the ratio with one GET per source and one PUT per function."""

    error: float


class Cap(NamedTuple):
    """The smallest cap that worked and the largest process under it. Both are None if no cap did."""

    mib: int | None
    peak: int | None


def tables(trials: Iterable[Trial], experiment: str) -> dict[str, dict[str, Row | None]]:
    """Return an experiment's rows by workload and system. A system that ran out of memory has None."""
    result = {}
    for work, systems in _grouped(trials, experiment).items():
        finished = {name: rows for name, rows in systems.items() if not any(t.oom for t in rows)}
        reference = next((rows for name, rows in finished.items() if name.startswith("ours")), [])
        result[work] = {
            name: _row(rows, reference) if name in finished else None
            for name, rows in systems.items()
        }
    return result


def caps(trials: Iterable[Trial]) -> dict[str, dict[str, Cap]]:
    """Return the smallest working cap by workload and system."""
    return {
        work: {name: _cap(rows) for name, rows in systems.items()}
        for work, systems in _grouped(trials, MEMORY_CAP).items()
    }


def _grouped(trials: Iterable[Trial], experiment: str) -> dict[str, dict[str, list[Trial]]]:
    groups: dict[str, dict[str, list[Trial]]] = {}
    for trial in trials:
        if trial.experiment == experiment:
            groups.setdefault(trial.work, {}).setdefault(trial.system, []).append(trial)
    return groups


def _cap(trials: Sequence[Trial]) -> Cap:
    finished = [Cap(trial.memory_mib, trial.largest_peak) for trial in trials if not trial.oom]
    return min(finished, default=Cap(None, None))


def _row(trials: Sequence[Trial], reference: Sequence[Trial]) -> Row:
    store = [t.store_cpu_seconds for t in trials if t.store_cpu_seconds is not None]
    return Row(
        cap_mib=trials[0].memory_mib,
        billed_mib=max(map(billed_mib, trials)),
        repeats=len(trials),
        seconds=[t.seconds for t in trials],
        time_ratio=ratios(trials, reference, lambda t: t.seconds) if reference else None,
        store_cpu_seconds=median(store) if store else None,
        total_peak=max(t.peak_at_once for t in trials),
        largest_peak=max(t.largest_peak for t in trials),
        gets=median_low(t.gets for t in trials),
        puts=median_low(t.puts for t in trials),
        gb_seconds=median(map(gb_seconds, trials)),
        usd=1000 * median(map(dollars, trials)),
        requests_usd=1000 * median(map(requests, trials)),
        cost_ratio=ratios(trials, reference, dollars) if reference else None,
        minimal_cost_ratio=_minimal_cost_ratio(trials, reference) if reference else None,
        error=max(t.error for t in trials),
    )


def _minimal_cost_ratio(trials: Sequence[Trial], reference: Sequence[Trial]) -> float | None:
    kind, _, variant = trials[0].system.partition(" ")
    if variant not in ("full", "streamed"):
        return None
    levels = Tree(kind, variant).levels(workload_named(trials[0].work), "")
    sources = sum(len(call.sources) for level in levels for call in level)
    cost = median(dollars(replace(t, gets=sources, puts=t.calls)) for t in trials)
    return cost / median(map(dollars, reference))

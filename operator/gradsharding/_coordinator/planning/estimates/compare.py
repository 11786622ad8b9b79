"""Compare the time and cost of a round across memory sizes and shard counts.

The *knee* is the point on the Pareto front that lies farthest below the line from the fastest to
the cheapest option, with time and cost on logarithmic scales normalized to the front's span. If no
point lies below that line, the knee is the cheapest option. The idea is from Satopaa et al.,
"Finding a Kneedle in a Haystack", 2011.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from math import log
from typing import Any

from gradsharding._coordinator.planning.estimates.cost import Effort
from gradsharding.errors import RoundFailed


@dataclass(frozen=True, slots=True)
class Estimate(Effort):
    """An effort with its price on a platform, in US dollars."""

    usd_functions: float
    usd_store: float

    @property
    def usd(self) -> float:
        """The total cost, including the clients' uploads and downloads."""
        return self.usd_functions + self.usd_store


def together(passes: Sequence[Estimate]) -> Estimate:
    """Sum the estimates of a round's sequential passes, keeping the sizing of the last."""
    summed = ("seconds", "billed_seconds", "calls", "gets", "puts", "usd_functions", "usd_store")
    sums: dict[str, Any] = {
        name: sum(getattr(estimate, name) for estimate in passes) for name in summed
    }
    return replace(passes[-1], **sums)


TIME_TOLERANCE = 1.01
"""The cheapest option within this factor of the shortest time counts as the fastest, since the
estimates are no more precise than that."""

Price = Callable[[int, int], Estimate]
"""Estimate a round from memory in MiB and shard count. Raises RoundFailed if it does not fit."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """Estimates sorted by memory and then shards.

    ``cheapest``, ``fastest`` and ``knee`` are among the ``rows``, and ``why`` summarizes them.
    ``misfits`` lists the memory sizes that cannot run the round, each with its error message.
    """

    rows: tuple[Estimate, ...]
    misfits: tuple[tuple[int, str], ...]
    cheapest: Estimate
    fastest: Estimate
    knee: Estimate
    why: str

    def marks(self, row: Estimate) -> tuple[str, ...]:
        """Return the labels that apply to a row."""
        named = (("cheapest", self.cheapest), ("fastest", self.fastest), ("knee", self.knee))
        return tuple(name for name, estimate in named if estimate == row)


def compare(
    price: Price, concurrency: int, *, memories: Iterable[int], also: tuple[int, int] | None = None
) -> Comparison:
    """Estimate each memory size with shard counts from 1 to ``concurrency``, in growing steps.

    ``also`` adds the round's own memoryMiB and shards. Shard counts above the number of parts give
    the same round and are omitted. Raises RoundFailed if no option fits.
    """
    rows: dict[tuple[int, int], Estimate] = {}
    misfits: dict[int, RoundFailed] = {}
    wanted_memories = sorted({*memories, *([also[0]] if also else [])})
    wanted_shards = sorted({*_steps(concurrency), *([also[1]] if also else [])})
    for memory_mib in wanted_memories:
        for shards in wanted_shards:
            try:
                row = price(memory_mib, shards)
            except RoundFailed as failure:
                misfits[memory_mib] = failure
            else:
                rows.setdefault((memory_mib, row.shards), row)
    if not rows:
        raise misfits[max(misfits)]
    found = tuple(rows[key] for key in sorted(rows))
    fitting = {row.memory_mib for row in found}
    front = pareto(found)
    cheapest = front[-1]
    fastest = [row for row in front if row.seconds <= front[0].seconds * TIME_TOLERANCE][-1]
    best = max(fastest, knee(front), key=lambda row: row.seconds)
    return Comparison(
        rows=found,
        misfits=tuple(
            (size, str(failure)) for size, failure in sorted(misfits.items()) if size not in fitting
        ),
        cheapest=cheapest,
        fastest=fastest,
        knee=best,
        why=_summary(cheapest, fastest, best),
    )


def pareto(rows: Iterable[Estimate]) -> tuple[Estimate, ...]:
    """Return the Pareto front of time and cost, fastest first. Less memory wins ties."""
    front: list[Estimate] = []
    for row in sorted(rows, key=lambda row: (row.seconds, row.usd, row.memory_mib)):
        if not front or row.usd < front[-1].usd:
            front.append(row)
    return tuple(front)


def knee(front: Sequence[Estimate]) -> Estimate:
    """Find the knee of a Pareto front that starts with the fastest option."""
    fastest = front[0]
    cheapest = front[-1]
    time_span = log(cheapest.seconds / fastest.seconds) if cheapest != fastest else 1.0
    cost_span = log(fastest.usd / cheapest.usd) if cheapest != fastest else 1.0

    def above_line(row: Estimate) -> float:
        return (
            log(row.seconds / fastest.seconds) / time_span
            + log(row.usd / cheapest.usd) / cost_span
            - 1
        )

    best = min(front, key=above_line)
    return best if above_line(best) < 0 else cheapest


def _steps(maximum: int) -> Iterable[int]:
    """Yield 1, 2, 3, 4, 6, 8, 12, 16, 24, … and finally ``maximum``."""
    step = 1
    while step < maximum:
        yield step
        if 1 < step < maximum and step * 3 // 2 < maximum:
            yield step * 3 // 2
        step *= 2
    yield maximum


def _summary(cheapest: Estimate, fastest: Estimate, best: Estimate) -> str:
    if cheapest == fastest:
        return f"{_label(best)} is both the cheapest and the fastest."
    sentence = f"The knee is {_label(best)}"
    if best == cheapest:
        return (
            f"{sentence}, the cheapest option: faster ones cost more than they gain, up to "
            f"{_percent(fastest.usd, best.usd)} more for {fastest.seconds:.1f} s instead of "
            f"{best.seconds:.1f} s."
        )
    sentence += (
        f": {best.seconds:.1f} s instead of {cheapest.seconds:.1f} s for the cheapest option, "
        f"at {_percent(best.usd, cheapest.usd)} higher cost"
    )
    if best == fastest:
        return f"{sentence}; no option is more than 1 % faster."
    return (
        f"{sentence}; the fastest option, {_label(fastest)}, saves another "
        f"{best.seconds - fastest.seconds:.1f} s and costs {_percent(fastest.usd, best.usd)} more."
    )


def _label(row: Estimate) -> str:
    return f"{row.memory_mib} MiB with {row.shards} {'shard' if row.shards == 1 else 'shards'}"


def _percent(more: float, less: float) -> str:
    percent = (more / less - 1) * 100
    return f"{percent:.1f} %" if percent < 10 else f"{percent:.0f} %"

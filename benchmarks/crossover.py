"""From which model size on sharding is cheaper than a tree: 43 to 512 MiB at N=20, modelled.

    python benchmarks/crossover.py      # prints it, and makes docs/benchmarks.md anew; takes a second

Nothing is measured here. Billed time is modelled by three figures for each family of functions, fitted
to the cost trials that ``side_by_side.py`` keeps: seconds of a call whatever it reads, from its start
to its first request; processor seconds of a GB that is read, divided by the processor that comes with
the memory; and seconds of a GB that is moved::

    billed = start * calls + processor * (read + WRITING * written) / share + moving * (read + written)

The families are functions that hold whole objects (the paper's, and the published trees), and those
with our reader (ours, and the full and streamed trees). Memory is the least that holds what a
function holds, requests are counted: neither is fitted.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from functools import cache
from math import ceil
from typing import TYPE_CHECKING, NamedTuple

import layouts
import numpy as np
from benchmarks_pictures import dollars_by_size
from benchmarks_tables import paragraph, table
from bills import billed_mib, billed_seconds, gb_seconds
from experiments import COST, SHARDS, Trial
from functions import MB_PER_PROCESSOR
from held import likely_mib
from systems import Tree
from updates import Workload

from gradsharding.planning.cheapest import CPU_TO_READ, CPU_TO_WRITE
from gradsharding.planning.cost import Work
from gradsharding.platforms.aws_lambda.prices import PRICES, estimate, function_usd

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

MIB, GB = 1 << 20, 10**9
CLIENTS = 20
OURS, PAPER, TREE = f"ours M={SHARDS}", f"paper M={SHARDS}", "tree published"
SYSTEMS = (OURS, PAPER, TREE, "tree full", "tree streamed", "lifl published")
WHOLE_OBJECTS = (PAPER, TREE, "lifl published")

WRITING = 1 + CPU_TO_WRITE / CPU_TO_READ
"""A byte that is written takes the processor so many times as long as one that is read, since it is
hashed, too. The ratio is the planner's, and not fitted."""

LEAST_MIB = 128
SEARCHED_MIB = range(8, 1025)
"""Sizes between which a crossover is looked for."""

_HEADER_BYTES = 16 << 10


class Needs(NamedTuple):
    """What a round does, whatever it costs."""

    memory_mib: int
    calls: int
    read: float
    written: float
    gets: int
    puts: int


@dataclass(frozen=True)
class Fitted:
    """The three figures of a family."""

    start: float
    processor: float
    moving: float

    def billed(self, calls: float, read: float, written: float, memory_mib: float) -> float:
        """Seconds of all calls together."""
        terms = _terms(calls, read, written, memory_mib)
        return float(np.dot(terms, (self.start, self.processor, self.moving)))


def fit(trials: Sequence[Trial]) -> dict[str, Fitted] | None:
    """The figures of each system, by its family; None while a family has too few trials."""
    from scipy.optimize import nnls

    found: dict[str, Fitted] = {}
    for family in (WHOLE_OBJECTS, tuple(s for s in SYSTEMS if s not in WHOLE_OBJECTS)):
        rows = [t for t in measured(trials) if t.system in family]
        if len({t.work for t in rows}) < 2 or len(rows) < 4:
            return None
        left = [
            [
                term / billed_seconds(t)
                for term in _terms(t.calls, t.bytes_out, t.bytes_in, t.memory_mib)
            ]
            for t in rows
        ]
        figures, _ = nnls(np.array(left), np.ones(len(rows)))
        found |= dict.fromkeys(family, Fitted(*map(float, figures)))
    return found


def measured(trials: Sequence[Trial]) -> list[Trial]:
    """The cost trials of the systems here, one for each workload: that with the median bill."""
    groups: dict[tuple[str, str], list[Trial]] = {}
    for trial in trials:
        if trial.experiment == COST and trial.system in SYSTEMS and not trial.oom:
            groups.setdefault((trial.system, trial.work), []).append(trial)
    return [sorted(rows, key=billed_seconds)[len(rows) // 2] for rows in groups.values()]


@cache
def needs(system: str, size: int) -> Needs:
    """What a round of ``CLIENTS`` clients with a model of ``size`` bytes does."""
    read = float(size * CLIENTS)
    if system == OURS:
        work = Work(size, _HEADER_BYTES, CLIENTS, readers=0)
        ours = estimate(work, LEAST_MIB, SHARDS, SHARDS)
        return Needs(LEAST_MIB, ours.shards, read, size, ours.gets, ours.puts - CLIENTS)
    memory_mib = max(LEAST_MIB, ceil(likely_mib(system, CLIENTS, size)))
    if system == PAPER:
        return Needs(memory_mib, SHARDS, read, size, SHARDS * CLIENTS, SHARDS)
    tree = Tree(*system.split())
    work_of = Workload(layouts.small(size // 4), CLIENTS)
    calls = [call for level in tree.levels(work_of, "") for call in level]
    sources = sum(len(call.sources) for call in calls)
    # The fewest that there can be: those which our reader needs are no tree's.
    return Needs(memory_mib, len(calls), sources * size, len(calls) * size, sources, len(calls))


def usd(system: str, size: int, figures: Mapping[str, Fitted], with_clients: bool = False) -> float:
    """Of one round, without or with the clients' uploads and what they read back."""
    one = needs(system, size)
    seconds = figures[system].billed(one.calls, one.read, one.written, one.memory_mib)
    found = function_usd(seconds * one.memory_mib / 1024, one.calls)
    found += one.gets * PRICES.get + one.puts * PRICES.put
    if with_clients:
        objects = CLIENTS * (SHARDS if system == PAPER else 1)
        found += objects * (PRICES.get + PRICES.put)
    return found


def crossing(
    dearer: str, cheaper: str, figures: Mapping[str, Fitted], with_clients: bool
) -> int | None:
    """The size in MiB from which on ``cheaper`` is; None: within SEARCHED_MIB from no size on."""
    last_dearer = SEARCHED_MIB[0] - 1
    for mebibytes in SEARCHED_MIB:
        both = [usd(name, mebibytes * MIB, figures, with_clients) for name in (cheaper, dearer)]
        if both[0] >= both[1]:
            last_dearer = mebibytes
    return last_dearer + 1 if last_dearer < SEARCHED_MIB[-1] else None


def section(trials: Sequence[Trial], pictures: Path) -> str | None:
    """What the page says; None while there are too few trials to fit a model to."""
    figures = fit(trials)
    if figures is None:
        return None
    sizes = [layout.size for layout in layouts.crossover()]
    costs = {
        clients: {s: {size: usd(s, size, figures, clients) for size in sizes} for s in SYSTEMS}
        for clients in (False, True)
    }
    file = "crossover-n-20.png"
    dollars_by_size(
        pictures / file,
        {s: {size / MIB: 1000 * of[size] for size in sizes} for s, of in costs[False].items()},
    )
    return "\n\n".join(
        [
            f"## From which size on: 43 to 512 MiB, N={CLIENTS}, modelled",
            paragraph(
                "$ for 1,000 rounds, by a model whose figures are fitted to the cost trials above (`python "
                "benchmarks/crossover.py`). Seconds of a call whatever it reads, processor seconds of a GB that is read "
                f"(one that is written counts {WRITING:.1f} times), divided by the "
                f"processor that comes with the memory, and seconds of a GB that is moved: {_words(figures[TREE])} for "
                f"functions that hold whole objects, {_words(figures[OURS])} for those with our reader. Only their sum means "
                "something: they share the time between them, and none is a duration by itself. Each function has "
                "the least memory that holds what it holds, to the MiB. Requests are counted; a tree has one GET for each source and one "
                "PUT for each call, whatever its variant."
            ),
            table(*_costs(costs, sizes)),
            paragraph(_crossings(figures)),
            f"![Dollars by the size of the model](benchmarks/{file})",
            "How far the model is from what was measured, in GB-seconds of a round:",
            table(*_residuals(trials, figures)),
        ]
    )


def _costs(
    costs: Mapping[bool, Mapping[str, Mapping[int, float]]], sizes: Sequence[int]
) -> tuple[list[str], list[list[str]]]:
    head = ["MiB", *(f"**{s}**" if s == OURS else s for s in SYSTEMS)]
    head += ["tree published ÷ ours", "with the clients' requests"]
    rows = []
    for size in sizes:
        alone, whole = ({s: of[size] for s, of in costs[with_].items()} for with_ in (False, True))
        row = [f"{size / MIB:.0f}", *(f"{1000 * alone[s]:.3g}" for s in SYSTEMS)]
        rows.append([*row, *(f"{one[TREE] / one[OURS]:.2f}" for one in (alone, whole))])
    return head, rows


def _residuals(
    trials: Sequence[Trial], figures: Mapping[str, Fitted]
) -> tuple[list[str], list[list[str]]]:
    rows = []
    for trial in measured(trials):
        seconds = figures[trial.system].billed(
            trial.calls, trial.bytes_out, trial.bytes_in, trial.memory_mib
        )
        modelled, there = seconds * billed_mib(trial) / 1024, gb_seconds(trial)
        difference = f"{modelled / there - 1:+.0%}"
        rows.append([trial.system, trial.work, f"{there:.1f}", f"{modelled:.1f}", difference])
    return ["system", "workload", "measured", "model", "difference"], sorted(rows)


def _crossings(figures: Mapping[str, Fitted]) -> str:
    def where(cheaper: str, dearer: str, with_clients: bool = False) -> str:
        found = crossing(dearer, cheaper, figures, with_clients)
        if found is None:
            return f"at no size up to {SEARCHED_MIB[-1]:,} MiB"
        return f"from {found} MiB on" if found > SEARCHED_MIB[0] else "at every size"

    def until(cheaper: str, dearer: str, with_clients: bool = False) -> str:
        found = crossing(cheaper, dearer, figures, with_clients)
        if found is None:
            return f"at every size up to {SEARCHED_MIB[-1]:,} MiB"
        return f"below {found} MiB" if found > SEARCHED_MIB[0] else "at no size"

    return (
        f"By this model ours is cheaper than the published tree {where(OURS, TREE)}. A streamed tree with so few requests, which "
        f"nobody has published, would be cheaper than ours {until('tree streamed', OURS)}, and take longer: its functions read "
        "whole models, one level after the other. What the clients upload and read back is the same for these. The paper's way, "
        f"for which the paper puts the crossover at about 500 MB, is cheaper than the published tree {where(PAPER, TREE)}, and "
        f"{where(PAPER, TREE, True)} with its clients, who upload and read {SHARDS} objects each. It is cheaper than ours "
        f"{until(PAPER, OURS)}, and {until(PAPER, OURS, True)} with the clients."
    )


def _words(one: Fitted) -> str:
    return f"{one.start:.2f} s, {one.processor:.1f} s and {one.moving:.1f} s"


def _terms(calls: float, read: float, written: float, memory_mib: float) -> tuple[float, ...]:
    share = min(1.0, memory_mib / MB_PER_PROCESSOR)
    return calls, (read + WRITING * written) / GB / share, (read + written) / GB


def main() -> int:
    """Print the section, and make the page."""
    import tempfile
    from pathlib import Path

    from side_by_side import RESULTS, Kept, make_page

    with tempfile.TemporaryDirectory() as pictures:
        found = section(Kept(RESULTS, anew=False).trials, Path(pictures))
    print(
        found or "There are too few cost trials to fit a model to: run benchmarks/side_by_side.py"
    )
    make_page()
    return 0 if found else 1


if __name__ == "__main__":
    sys.exit(main())

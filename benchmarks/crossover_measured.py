"""The modelled crossover beside rounds of the same sizes that were measured later, which the model
has not seen: cost trials of ``bench_paper.py``."""

from __future__ import annotations

import statistics
from typing import TYPE_CHECKING

import crossover
import layouts
from benchmarks_tables import load, machine, paragraph, spread, table
from bills import billed_mib, dollars, ratios
from crossover import CLIENTS, MIB, OURS, PAPER, TREE
from experiments import COST
from functions import UP_TO_ANSWER
from updates import Workload

if TYPE_CHECKING:
    from collections.abc import Sequence

    from experiments import Trial
    from kept import Run

COMPARED = (OURS, PAPER, TREE)

_OLDER = (
    " The rounds of {} MiB are of earlier runs than the model: ours made more requests in them, and all calls were timed until "
    "their interpreter was taken apart."
)


def section(fitted: Sequence[Trial], later: Sequence[Run]) -> str | None:
    """What the page says; None while nothing was measured. ``fitted`` are the trials that the
    model follows from."""
    figures = crossover.fit(fitted)
    works = {Workload(layout, CLIENTS).name: layout.size for layout in layouts.crossover()}
    if figures is None:
        return None
    rows, sizes = [], []
    seen: list[Trial] = []
    machines: set[str] = set()
    words: dict[str, list[str]] = {TREE: [], PAPER: []}
    distances: dict[str, float] = {}
    cheaper: list[str] = []
    older: list[str] = []
    for work, size in works.items():
        run = next((run for run in later if run.table(COST, work)), None)
        trials = run.table(COST, work) if run else []
        groups = {s: [t for t in trials if t.system == s] for s in COMPARED}
        if run is None or not all(groups.values()):
            continue
        machines.add(machine(run.surroundings))
        modelled = {s: crossover.usd(s, size, figures) for s in COMPARED}
        seen += trials
        for system, found in groups.items():
            here = statistics.median(map(dollars, found))
            distance = modelled[system] / here - 1
            distances[f"{system} at {size / MIB:.0f} MiB"] = distance
            rows.append(
                [
                    f"{size / MIB:.0f}",
                    f"**{system}**" if system == OURS else system,
                    f"{max(map(billed_mib, found))} / {crossover.needs(system, size).memory_mib}",
                    str(len(found)),
                    spread(1000 * dollars(t) for t in found),
                    f"{1000 * modelled[system]:.3g}",
                    f"{distance:+.0%}",
                    f"{ratios(found, groups[OURS], dollars):.2f}",
                    f"{modelled[system] / modelled[OURS]:.2f}",
                ]
            )
        sizes.append(f"{size / MIB:.0f}")
        if UP_TO_ANSWER not in run.surroundings.get("limits", ""):
            older.append(sizes[-1])
        dearer = ratios(groups[TREE], groups[OURS], dollars) <= 1
        cheaper = [] if dearer else [*cheaper, sizes[-1]]
        for system, beside in words.items():
            beside.append(
                f"{sizes[-1]} MiB {ratios(groups[system], groups[OURS], dollars):.2f} times, where the model has "
                f"{modelled[system] / modelled[OURS]:.2f}"
            )
    if not rows:
        return None
    farthest = max(distances, key=lambda name: abs(distances[name]))
    head = [
        "MiB", "system", "MiB of a function, measured / modelled", "repeats", "$ per 1,000 rounds: median (least … most)",
        "modelled", "distance", "÷ ours", "modelled",
    ]  # fmt: skip
    return "\n\n".join(
        [
            f"## From which size on, measured: {', '.join(sizes)} MiB, N={CLIENTS}",
            paragraph(
                f"Such rounds measured, on {' and '.join(sorted(machines))}, with Lambda's limits, each "
                "system at the smallest cap under which it finished in the same run, and billed for what it held (`make bench-paper "
                f"ARGS='--only crossover-{sizes[0]}'`, and so on). The model above has seen none of them. "
                + load(seen, "each round that has one")
                + (_OLDER.format(", ".join(older)) if older else "")
            ),
            table(head, rows),
            paragraph(
                f"The published tree costs what ours does: at {'; at '.join(words[TREE])}. Of the sizes measured, ours is cheaper "
                f"{f'from {cheaper[0]} MiB on' if cheaper else 'at none'}. The paper's way, without its clients' requests: at "
                f"{'; at '.join(words[PAPER])}. The model is farthest from {farthest}: {distances[farthest]:+.0%}."
            ),
        ]
    )

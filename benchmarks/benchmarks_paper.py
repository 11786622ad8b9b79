"""``docs/benchmarks-paper.md``: what of the paper's matrix was run, and what came out."""

from __future__ import annotations

from typing import TYPE_CHECKING

from baselines.models.table import CLIENTS, COMPARED, TOO_LARGE
from benchmarks_page import VALUES
from benchmarks_tables import load, paragraph, table
from benchmarks_trials import sections
from functions import UP_TO_ANSWER
from kept import Run
from paper_estimate import left
from paper_matrix import parts

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

EVERYONE = ("flower", "nvflare")
"""Whoever makes the page may have no environments of them; the matrix has them nevertheless."""

_SHOWN_ELSEWHERE = "crossover-"


def write_paper_page(runs: Sequence[Run], docs: Path) -> None:
    """Write ``benchmarks-paper.md`` into a folder, and its pictures into ``benchmarks/`` below it."""
    pictures = docs / "benchmarks"
    pictures.mkdir(exist_ok=True)
    matrix = parts(EVERYONE)
    elsewhere = {
        e.work.name for p in matrix if p.name.startswith(_SHOWN_ELSEWHERE) for e in p.experiments
    }
    shown = [Run(r.surroundings, (t for t in r.trials if t.work not in elsewhere)) for r in runs]
    text = [
        "# The paper's full matrix",
        paragraph(
            "What [side by side](benchmarks.md) leaves out because it takes hours: the paper's sizes. `make bench-paper` measures "
            "all of it, `make bench-paper ARGS=--plan` says beforehand how many hours, how much disk and how much memory that "
            "needs, and `ARGS='--only vgg16-speed'` measures a part. What came out is in `benchmarks/results/paper.json`, and this "
            "page is made of that file."
        ),
        "## What was run",
        table(["part", "systems and workload", "", "yet to be run, trials"], _rows(runs)),
        paragraph(
            "The parts named crossover are shown [beside the modelled crossover](benchmarks.md). A part that is not there says "
            "nothing about any system: it takes longer, or more disk or memory, than whoever ran this had. With 4 clients LIFL makes "
            "the tree's calls, whose rows are its own there."
        ),
        VALUES,
        *_of_the_paper({t.work for run in shown for t in run.trials}),
    ]
    for run in shown:
        text += [*_about(run), *sections(run.trials, pictures)]
    (docs / "benchmarks-paper.md").write_text("\n\n".join(text) + "\n", encoding="utf-8")


def _of_the_paper(works: set[str]) -> list[str]:
    """What the paper says of the models that are shown."""
    models = {work.partition(",")[0] for work in works}
    rows = [
        [row.model, row.system, str(row.shards), f"{row.memory_mb:,}", f"{row.wall_seconds:.1f}"]
        for row in COMPARED
        if row.model in models
    ]
    rows += [
        [model, system, "1", "more than 3,008", ""]
        for model, system in TOO_LARGE
        if model in models
    ]
    if not rows:
        return []
    return [
        f"## What the paper has: N={CLIENTS}, on AWS Lambda",
        "Its own figures, for comparison; nothing of this table was measured here.",
        table(["model", "system", "shards", "MB of a function", "seconds"], sorted(rows)),
    ]


def _about(run: Run) -> Iterator[str]:
    """On what the tables below it were measured."""
    if not run.trials:
        return
    about = {name: text for name, text in run.surroundings.items() if name != "machine"}
    yield f"## Measured on {run.surroundings.get('machine', 'an unnamed machine')}"
    if about:
        yield "\n".join(
            f"* {name}: {f'`{text}`' if name == 'command' else text}"
            for name, text in about.items()
        )
    if UP_TO_ANSWER not in about.get("limits", ""):
        yield paragraph(
            "Calls of this run were timed until their interpreter was taken apart, which Lambda does not bill. That makes small "
            "functions of every system longer."
        )
    if said := load(run.trials):
        yield said


def _rows(runs: Sequence[Run]) -> Iterator[list[str]]:
    """What is there of each part, on whichever machine."""
    everything = Run({}, (trial for run in runs for trial in run.trials))
    for part in parts(EVERYONE):
        missing: dict[str, int] = {}
        found = 0
        for experiment in part.experiments:
            for system, count in left(everything, experiment).values():
                missing[system.name] = missing.get(system.name, 0) + count
            found += len(everything.table(experiment.name, experiment.work.name))
        systems = {s.name for e in part.experiments for s in e.systems}
        what = f"{len(systems)} systems, {part.experiments[0].work.name}"
        if not found:
            yield [part.name, what, "**not run**", "all"]
        elif missing:
            yield [part.name, what, "**run in part**", ", ".join(map(_missing, missing.items()))]
        else:
            yield [part.name, what, "run", ""]


def _missing(one: tuple[str, int]) -> str:
    return f"{one[0]} ({one[1]})"

"""The paper's full matrix, beyond what ``make bench`` measures: hours, in parts, resumable.

    python benchmarks/bench_paper.py --plan                  # what is left, and what it will take
    python benchmarks/bench_paper.py                         # says the same, then measures all
    python benchmarks/bench_paper.py --only crossover-85 --only vgg16-speed --systems "ours M=4"

Everything is measured on this machine, whatever the repository holds of others. Each trial is kept in
``benchmarks/results/begun/`` as soon as it is there, and is not measured again: the next command goes
on where the last one was, ``--anew`` begins again. At the end the tables of what was measured here take the
place of those in ``benchmarks/results/paper.json``, where those of other machines stay beside them, and
``docs/benchmarks-paper.md`` and ``docs/benchmarks.md`` are made anew; ``--page`` does only that, with
what an interrupted run has, too. The estimate before the start is made of all trials that there are,
those of other machines among them.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import measured_store
from arguments import positive, writable_folder
from experiments import GARBAGE_BYTES, form_of
from functions import Functions
from kept import PAPER_RESULTS, RESULTS, Kept, begun, publish, runs
from native import Native
from paper_estimate import Measured, expect, fitting, free_memory, short_of_disk, together, words
from paper_matrix import parts
from report import surroundings
from side_by_side import (
    Bench,
    interpreters,
    limits,
    make_page,
    measure,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from paper_matrix import Part


def chosen(
    matrix: Sequence[Part], only: Sequence[str], systems: Sequence[str], repeats: int
) -> list[Part]:
    """The parts that are asked for, with the systems that are asked for; none named: all. Raises
    SystemExit for a name that does not exist."""
    names = [part.name for part in matrix]
    known = {s.name for part in matrix for e in part.experiments for s in e.systems}
    for name in only:
        if name not in names:
            raise SystemExit(f"There is no part {name!r}: it is one of {', '.join(names)}.")
    for name in systems:
        if name not in known:
            raise SystemExit(
                f"There is no system {name!r}: it is one of {', '.join(sorted(known))}."
            )
    found = []
    for part in matrix:
        if only and part.name not in only:
            continue
        experiments = [
            replace(
                e,
                systems=tuple(s for s in e.systems if not systems or s.name in systems),
                repeats=min(e.repeats, repeats),
            )
            for e in part.experiments
        ]
        found.append(replace(part, experiments=tuple(e for e in experiments if e.systems)))
    return [part for part in found if part.experiments]


def main() -> int:
    """Estimate, measure, and make the pages."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--plan", action="store_true", help="only say what is left and what it will take")
    add("--only", action="append", default=[], metavar="PART", help="may be repeated; default: all")
    add("--systems", action="append", default=[], metavar="NAME", help="may be repeated, likewise")
    add("--repeats", type=positive, default=3, metavar="K", help="at most so many of each (3)")
    add(
        "--folder",
        type=writable_folder,
        metavar="DIR",
        help="where the store keeps its data (the temporary folder)",
    )
    add("--garbage", type=float, default=GARBAGE_BYTES / 1e9, metavar="GB",
        help="outputs that are gone keep so much disk at most, then updates are uploaded anew (10)")  # fmt: skip
    add("--anew", action="store_true", help="forget what was measured on this machine")
    add("--page", action="store_true", help="measure nothing, only make the pages")
    options = parser.parse_args()
    pythons = interpreters()
    asked = chosen(parts(tuple(pythons)), options.only, options.systems, options.repeats)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    kept = begun(PAPER_RESULTS, options.anew)
    if not options.page:
        asked = estimated(asked, kept, options)
        if options.plan:
            return 0
        with tempfile.TemporaryDirectory(
            prefix="gradsharding-paper-", dir=options.folder
        ) as folder:
            try:
                run(kept, Path(folder), asked, pythons, round(options.garbage * 1e9))
            except KeyboardInterrupt:
                sys.stderr.write("interrupted: the same command goes on from here\n")
                return 130
    if kept.trials:
        for sentence in publish(kept, PAPER_RESULTS):
            print(sentence)
    make_page()
    return 0


def estimated(asked: Sequence[Part], kept: Kept, options: argparse.Namespace) -> list[Part]:
    """Say what the parts will take, and give what of them can run here. Raises SystemExit when the
    disk is short."""
    others = runs(PAPER_RESULTS) if PAPER_RESULTS.exists() else []
    earlier = [Kept(RESULTS, anew=False), *others, kept]
    measured = Measured([trial for one in earlier for trial in one.trials])
    possible = []
    free = free_memory()
    for part in asked:
        fits, said = fitting(part, measured, free)
        possible.append(fits)
        for sentence in said:
            print(sentence)
    rows = {
        part.name: expect(part, kept, measured, round(options.garbage * 1e9)) for part in possible
    }
    print(words(rows), flush=True)
    short = short_of_disk(together(rows).disk, Path(options.folder or tempfile.gettempdir()))
    if short:
        if not options.plan:
            raise SystemExit(short)
        print(short)
    return possible


def run(
    kept: Kept, folder: Path, asked: Sequence[Part], pythons: dict[str, str], garbage: int
) -> None:
    """Everything of these parts that is not there yet."""
    with Native() as native, Functions() as functions, measured_store.running(folder) as store:
        kept.go_on({**surroundings(), "command": "make bench-paper", "limits": limits(functions)})
        bench = Bench(store, native, functions, pythons)
        bench.most_garbage = garbage
        for part in asked:
            bench.make_room({form_of(s) for e in part.experiments for s in e.systems})
            for experiment in part.experiments:
                measure(bench, kept, experiment)


if __name__ == "__main__":
    sys.exit(main())

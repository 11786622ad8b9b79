"""This project beside the systems of its field, on the same updates, store, caps and machine.

    python benchmarks/side_by_side.py            # about half an hour on two cores
    python benchmarks/side_by_side.py --quick    # about three minutes, and writes nothing

Everything is measured on this machine, whatever the repository holds of others. Each trial is kept in
``benchmarks/results/begun/`` as soon as it is there: the same command goes on with a run that was
interrupted, ``--anew`` begins again. Only a run that is whole takes the place of
``benchmarks/results/side_by_side.json``, of which ``docs/benchmarks.md`` and its pictures are made;
``--page`` makes them of what is there, and measures nothing.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

import measured_store
from benchmarks_page import write_page
from benchmarks_paper import write_paper_page
from experiments import CEILING, GARBAGE_BYTES, UPLOAD, Trial, form_of, plan
from functions import UP_TO_ANSWER, Functions
from kept import (
    CLUSTER_RESULTS,
    GROWTH_RESULTS,
    PAPER_RESULTS,
    RESULTS,
    TRAINING_RESULTS,
    Kept,
    begun,
    next_cap,
    runs,
    smallest,
)
from native import Native
from report import surroundings
from scene import Scene, gb_seconds, most_at_once
from updates import download

if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

    from experiments import Experiment
    from updates import Workload

ROOT = Path(__file__).parents[1]
LAMBDA_BYTES_PER_SECOND = 75e6
"""Of one function, over all its connections."""

DOORS = 20
BUCKET = "bench"


class Bench:
    """A store with the updates of one workload at a time."""

    def __init__(self, store: Any, native: Native, functions: Functions, pythons: Any) -> None:
        self._store, self._native, self._functions = store, native, functions
        self._pythons = pythons
        self._work: Workload | None = None
        self._forms: set[str] = set()
        self.garbage, self.most_garbage = 0, GARBAGE_BYTES

    def upload(self, work: Workload, form: str) -> Trial | None:
        """Put the updates there, in the form that a system reads; other workloads go. What it took,
        or None: they are there already."""
        server = self._store.server
        other = self._work is not None and self._work.name != work.name
        if other or self.garbage > self.most_garbage:
            self.clear()
        if form in self._forms:
            return None
        bucket = server.create_bucket(BUCKET)
        self._work = work
        load, begun = os.getloadavg()[0], time.monotonic()
        work.upload(bucket, form)
        seconds = time.monotonic() - begun
        self._forms.add(form)
        size = work.form_bytes(form)
        return Trial(
            UPLOAD, work.name, form, 0, 0, False, seconds, bytes_in=size, load=round(load, 1)
        )

    def make_room(self, forms: set[str]) -> None:
        """Remove everything, unless these forms are there already: they should not have to share the
        disk with forms that nobody reads any more."""
        if not forms <= self._forms:
            self.clear()

    def clear(self) -> None:
        """Remove everything, which gives the disk space back."""
        self._store.server.remove_bucket(BUCKET)
        self._work, self._forms, self.garbage = None, set(), 0

    @contextlib.contextmanager
    def scene(self, limited: bool) -> Iterator[Scene]:
        """With Lambda's limits, or without any."""
        doors = (
            measured_store.limited(self._store, self._native, DOORS, LAMBDA_BYTES_PER_SECOND)
            if limited
            else contextlib.nullcontext(
                measured_store.Doors([self._store.server.endpoint], shared=True)
            )
        )
        with doors as open_doors:
            yield Scene(self._store, BUCKET, open_doors, self._functions, limited, self._pythons)

    def trial(
        self, scene: Scene, experiment: Experiment, system: Any, memory_mib: int, repeat: int
    ) -> Trial:
        """One round, with its result held against the reference; its outputs are removed."""
        work, bucket = experiment.work, scene.bucket()
        load, store_before = os.getloadavg()[0], self._store.cpu_seconds()
        before, begun = self._store.traffic(BUCKET), time.monotonic()
        ran = system.run(scene, work, memory_mib)
        seconds = time.monotonic() - begun - ran.uncounted_seconds
        traffic = self._store.traffic(BUCKET).since(before)
        store_cpu_seconds = self._store.cpu_seconds() - store_before
        self.garbage += traffic.bytes_in
        error = 0.0
        if not ran.oom:
            error = work.error(download(bucket, ran.outputs))
        bucket.delete([info.key for info in bucket.list("out/")])
        return Trial(
            experiment.name,
            work.name,
            system.name,
            memory_mib,
            repeat,
            ran.oom,
            seconds,
            gb_seconds(ran.calls, memory_mib),
            len(ran.calls),
            most_at_once(ran.calls),
            max((call.peak_bytes for call in ran.calls), default=0),
            *traffic,
            error,
            round(load, 1),
            round(store_cpu_seconds, 2),
        )


def measure(bench: Bench, kept: Kept, experiment: Experiment) -> None:
    """Run what is not there yet, in turns."""
    work = experiment.work
    with bench.scene(experiment.limited) as scene:
        for repeat in range(experiment.repeats):
            for system in experiment.systems:
                if experiment.name == CEILING:
                    look_for_ceiling(bench, scene, kept, experiment, system)
                    continue
                memory_mib = experiment.memory_mib or smallest(kept, work, system)
                if memory_mib is not None and not kept.find(
                    experiment.name, work.name, system.name, repeat=repeat
                ):
                    keep(bench, scene, kept, experiment, system, memory_mib, repeat)


def keep(
    bench: Bench,
    scene: Scene,
    kept: Kept,
    experiment: Experiment,
    system: Any,
    memory_mib: int,
    repeat: int,
) -> Trial:
    """Run one trial, keep it and say so."""
    uploaded = bench.upload(experiment.work, form_of(system))
    if uploaded is not None:
        kept.add(uploaded)
    trial = bench.trial(scene, experiment, system, memory_mib, repeat)
    kept.add(trial)
    how = "out of memory" if trial.oom else f"{trial.seconds:.1f} s"
    sys.stderr.write(
        f"{time.strftime('%H:%M:%S')}  {experiment.key}  {system.name} in {memory_mib} MiB: {how}\n"
    )
    return trial


def look_for_ceiling(
    bench: Bench, scene: Scene, kept: Kept, experiment: Experiment, system: Any
) -> None:
    """Find the smallest of CAPS under which a system finishes, as ``next_cap`` says."""
    while (memory_mib := next_cap(kept, experiment.work, system)) is not None:
        keep(bench, scene, kept, experiment, system, memory_mib, repeat=0)


def interpreters() -> dict[str, str]:
    """Of the environments that ``make bench`` makes for Flower and NVFlare."""
    found = {name: ROOT / f".venv-{name}" / "bin" / "python" for name in ("flower", "nvflare")}
    return {name: str(path) for name, path in found.items() if path.exists()}


def main() -> int:
    """Measure, then write the page."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="a small model; writes nothing")
    parser.add_argument("--anew", action="store_true", help="forget an interrupted run")
    parser.add_argument("--page", action="store_true", help="only make the page of the results")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if options.page:
        make_page()
        return 0
    with tempfile.TemporaryDirectory(prefix="gradsharding-bench-") as folder:
        quick = Path(folder) / "quick.json"
        kept = Kept(quick, anew=True) if options.quick else begun(RESULTS, options.anew)
        if kept.trials:
            sys.stderr.write(f"going on after {len(kept.trials)} trials of {kept.file}\n")
        try:
            run(kept, Path(folder), options.quick)
        except KeyboardInterrupt:
            sys.stderr.write("interrupted: the same command goes on from here\n")
            return 130
        if options.quick:
            write_page(kept.surroundings, kept.trials, Path(folder))
            sys.stdout.write((Path(folder) / "benchmarks.md").read_text(encoding="utf-8"))
            return 0
    kept.file.replace(RESULTS)
    make_page()
    return 0


def make_page(docs: Path = ROOT / "docs") -> None:
    """Make the pages anew of all results that are kept."""
    kept = Kept(RESULTS, anew=False)
    growth, training, cluster = (
        json.loads(file.read_text(encoding="utf-8")) if file.exists() else None
        for file in (GROWTH_RESULTS, TRAINING_RESULTS, CLUSTER_RESULTS)
    )
    paper = runs(PAPER_RESULTS) if PAPER_RESULTS.exists() else []
    write_page(kept.surroundings, kept.trials, docs, growth, paper, training, cluster)
    write_paper_page(paper, docs)


def limits(functions: Functions) -> str:
    """Under which functions run, for the page."""
    return (
        f"{functions.enforced}; in the Lambda set {LAMBDA_BYTES_PER_SECOND / 1e6:.0f} MB/s for each "
        "function over TLS, and a processor share of its memory / 1,769 MiB once it has loaded its code, "
        f"a whole one before, as far as those of the machine go round; a call is {UP_TO_ANSWER}"
    )


def run(kept: Kept, folder: Path, quick: bool) -> None:
    """Everything that is not there yet."""
    pythons = interpreters()
    with Native() as native, Functions() as functions, measured_store.running(folder) as store:
        kept.go_on({**surroundings(), "limits": limits(functions)})
        bench = Bench(store, native, functions, pythons)
        bench.most_garbage = max(GARBAGE_BYTES, shutil.disk_usage(folder).free // 2)
        for experiment in plan(quick, tuple(pythons)):
            measure(bench, kept, experiment)


if __name__ == "__main__":
    sys.exit(main())

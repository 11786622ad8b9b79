"""Estimate the time, disk space and memory that the remaining trials need.

Time is extrapolated from stored trials of the same system. Without Lambda's limits the machine is the
bottleneck, so time scales with all bytes transferred. With them each function has its own bandwidth, so
time scales with the bytes on the critical path.
"""

from __future__ import annotations

import os
import re
import shutil
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from analysis.memory import likely_mib, next_cap, smallest_cap
from baselines.catalog import form_of
from baselines.systems import Tree
from harness.results import COST, GROUPED, MEMORY_CAP, SPEED, UPLOAD
from harness.updates import workload_named

from suites.comparison.experiments import GARBAGE_BYTES, MAX_MIB

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from harness.results import Run, Trial
    from harness.updates import Workload

    from suites.comparison.experiments import Experiment
    from suites.paper.matrix import Part

CAPS_TRIED = 2
"""Trials expected in the search for the smallest cap: the predicted cap and its neighbor."""

STORE_BYTES = 10**9
"""Memory reserved for the store and this process."""

BUFFERS_MIB = 256
"""Memory assumed for a function that streams: it uses larger buffers when its cap allows."""


class Estimate(NamedTuple):
    """The remaining trials, their duration with uploads, and their peak disk and memory in bytes."""

    trials: int
    seconds: float
    disk: int
    memory: int


class Shape(NamedTuple):
    """The bytes that a round transfers, and the number of functions that run concurrently."""

    total: int
    critical_path: int
    written: int
    concurrency: int


def shape(system: str, work: Workload) -> Shape:
    """Return the shape of one round of the named system."""
    size, kind = work.layout.size, system.partition(" ")[0]
    if kind not in ("tree", "lifl"):
        stated = re.search(r"M=(\d+)", system)
        shards = int(stated[1]) if stated else 1
        total = (work.clients + 1) * size
        return Shape(total, total // shards, size, shards)
    levels = [
        [len(call.sources) + 1 for call in level] for level in Tree(kind, "full").levels(work, "")
    ]
    total, path, calls = (sum(map(reduce, levels)) * size for reduce in (sum, max, len))
    return Shape(total, path, calls, max(map(len, levels)))


class Rates:
    """Transfer rates derived from stored trials."""

    def __init__(self, trials: Iterable[Trial]) -> None:
        self._trials = [trial for trial in trials if not trial.oom]

    def round_seconds(self, system: str, work: Workload, limited: bool) -> float:
        """Estimate one round. A system without trials gets the average rate of all systems."""

        def size(name: str, workload: Workload) -> int:
            moved = shape(name, workload)
            return moved.critical_path if limited else moved.total

        trials = self._of(COST if limited else SPEED)
        kind = system.partition(" M=")[0]
        trials = [t for t in trials if t.system.partition(" M=")[0] == kind] or trials
        moved = sum(size(t.system, workload_named(t.work)) for t in trials)
        return size(system, work) * sum(t.seconds for t in trials) / moved

    def upload_seconds(self, size: int) -> float:
        """Estimate the upload of ``size`` bytes."""
        trials = self._of(UPLOAD)
        return size * sum(t.seconds for t in trials) / sum(t.bytes_in for t in trials)

    def _of(self, experiment: str) -> list[Trial]:
        trials = [trial for trial in self._trials if trial.experiment == experiment]
        if not trials:
            raise SystemExit(
                f"No {experiment} trials to base an estimate on. Run `make bench` first."
            )
        return trials


def memory_bytes(system: Any, experiment: Experiment) -> int:
    """Estimate the memory of the store and all concurrent functions of one round."""
    work = experiment.work
    needed = max(BUFFERS_MIB, likely_mib(system.name, work.clients, work.layout.size))
    each = min(needed, experiment.memory_of(system) or MAX_MIB) * 2**20
    return round(each * shape(system.name, work).concurrency) + STORE_BYTES


def remaining(results: Run, experiment: Experiment, system: Any) -> int:
    """Return the number of trials that a system still has to run in an experiment."""
    work = experiment.work
    done = results.find(experiment.name, work.name, system.name)
    is_cap_known = next_cap(results, work, system) is None
    if experiment.name == MEMORY_CAP:
        return 0 if is_cap_known else max(1, CAPS_TRIED - len(done))
    if (
        experiment.memory_of(system) is None
        and is_cap_known
        and not smallest_cap(results, work, system)
    ):
        return 0  # No cap was large enough.
    return len(set(range(experiment.repeats_of(system))) - {trial.repeat for trial in done})


def estimate(part: Part, results: Run, rates: Rates, garbage: int = GARBAGE_BYTES) -> Estimate:
    """Estimate the rest of a part. Deleted outputs may occupy up to ``garbage`` bytes of disk."""
    trials, seconds, written, largest, memory = 0, 0.0, 0, 0, 0
    inputs: dict[tuple[str, str], int] = {}
    for experiment in part.experiments:
        work = experiment.work
        for system in experiment.systems:
            if count := remaining(results, experiment, system):
                waves = system.waves if experiment.name == GROUPED else 1
                output = shape(system.name, work).written
                trials += count
                seconds += (
                    count * waves * rates.round_seconds(system.name, work, experiment.limited)
                )
                written, largest = written + count * output, max(largest, output)
                memory = max(memory, memory_bytes(system, experiment))
                inputs[work.name, form_of(system)] = work.form_bytes(form_of(system))
    size = sum(inputs.values())
    seconds += rates.upload_seconds(size * (1 + written // max(1, garbage)))
    return Estimate(trials, seconds, size + min(written, garbage + largest), memory)


def within_memory(part: Part, free: int) -> tuple[Part, dict[str, int]]:
    """Return the part without the systems that exceed ``free`` bytes, and the bytes that each needs."""
    experiments, skipped = [], {}
    for experiment in part.experiments:
        needs = {system: memory_bytes(system, experiment) for system in experiment.systems}
        skipped |= {system.name: size for system, size in needs.items() if size > free}
        if fitting := tuple(system for system, size in needs.items() if size <= free):
            experiments.append(replace(experiment, systems=fitting))
    return replace(part, experiments=tuple(experiments)), skipped


def disk_shortage(needed: int, folder: Path) -> str | None:
    """Return an error message if ``folder`` has less than ``needed`` bytes free."""
    free = shutil.disk_usage(folder).free
    if needed <= free:
        return None
    return (
        f"The run needs {needed / 1e9:.0f} GB of disk, but {folder} has {free / 1e9:.0f} GB free. "
        "Choose another directory with --folder, or select less with --only or --systems."
    )


def free_memory() -> int:
    """Return the bytes available without swapping."""
    for line in Path("/proc/meminfo").read_text(encoding="utf-8").splitlines():
        if line.startswith("MemAvailable:"):
            return int(line.split()[1]) * 1024
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def total(estimates: Iterable[Estimate]) -> Estimate:
    """Combine the estimates of parts that run sequentially."""
    trials, seconds, disk, memory = zip(Estimate(0, 0.0, 0, 0), *estimates, strict=True)
    return Estimate(sum(trials), sum(seconds), max(disk), max(memory))


def format_table(estimates: Mapping[str, Estimate]) -> str:
    """Format the estimates and their total for a terminal."""
    rows = {**estimates, "total": total(estimates.values())}
    width = max(map(len, rows))
    lines = [f"{'part':<{width}}{'trials left':>13}{'hours':>8}{'disk GB':>10}{'memory GB':>12}"]
    lines += [
        f"{name:<{width}}{row.trials:>13}{row.seconds / 3600:>8.1f}{row.disk / 1e9:>10.0f}{row.memory / 1e9:>12.0f}"
        for name, row in rows.items()
    ]
    return "\n".join(lines)

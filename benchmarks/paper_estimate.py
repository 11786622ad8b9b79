"""What the rest of ``make bench-paper`` will take, before it starts: hours, disk and memory.

Every figure follows from a trial that was measured, of ``make bench`` or of the matrix itself: of
the same system, under the same limits, on the workload whose size is nearest. Without limits time
goes with all bytes that are moved, since the machine is what is short; with Lambda's it goes with
the bytes on the longest way through the round, since every function has its own limits. Caps that
are yet to be found count as ``CAPS_TRIED`` trials that all finish.
"""

from __future__ import annotations

import os
import shutil
import statistics
from dataclasses import replace
from math import log
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from experiments import (
    ALIKE,
    AMPLE_MIB,
    APART,
    CEILING,
    COST,
    GARBAGE_BYTES,
    GROWTH,
    SPEED,
    UPLOAD,
    Trial,
    form_of,
    plan,
)
from kept import next_cap, smallest
from ours import Ours
from paper_matrix import parts
from systems import Paper, SharedLifl, Tree

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from experiments import Experiment
    from kept import Run
    from paper_matrix import Part
    from updates import Workload

MIB = 1 << 20
CAPS_TRIED = 2
"""The likely one, and its neighbour."""

LIMITED = {COST: True, GROWTH: True, ALIKE: True, SPEED: False, CEILING: False}
STORE_BYTES = 10**9
"""Of memory, for the store and the program itself."""


class Expected(NamedTuple):
    """What is left of a part: trials, their seconds and those of the uploads, and at most so many
    bytes of disk and of memory."""

    trials: int
    seconds: float
    uploading: float
    disk: int
    memory: int


class Round(NamedTuple):
    """One round, in bytes: moved altogether and on the longest way, and held by all functions that
    run at once."""

    moved: int
    longest: int
    written: int
    at_once: int


class Measured:
    """Trials to estimate by. Raises SystemExit where there are none."""

    def __init__(self, trials: Sequence[Trial]) -> None:
        self._works = workloads()
        known = [t for t in trials if t.work in self._works and not t.oom]
        self._uploads = [t for t in known if t.experiment == UPLOAD]
        self._rounds: dict[tuple[str, bool], list[Trial]] = {}
        for trial in known:
            if trial.experiment in LIMITED:
                key = _kind(trial.system), LIMITED[trial.experiment]
                self._rounds.setdefault(key, []).append(trial)
        if not self._rounds:
            raise SystemExit("There is no measured trial to estimate by: run make bench once.")

    def seconds(self, system: Any, work: Workload, limited: bool) -> float:
        """Of one round."""
        rows = self._nearest(system, work, limited)
        there, here = self._round(rows[0], system), round_of(system, work)
        ratio = here.longest / there.longest if limited else here.moved / there.moved
        return statistics.median(t.seconds for t in rows) * ratio

    def memory(self, system: Any, work: Workload, memory_mib: int) -> int:
        """The most that all functions of one round hold at once; each at most its cap."""
        rows = self._nearest(system, work, limited=False)
        largest = max(t.largest_peak for t in rows)
        if not streams(system):
            largest = round(largest * _held(system, work) / self._held_by(rows[0], system))
        return min(largest, memory_mib * MIB) * width(system, work)

    def upload_seconds(self, size: int) -> float:
        """Of so many bytes; while no upload was measured, as fast as a server reads."""
        rows = self._uploads or self._rounds[("server", False)]
        moved = sum(t.bytes_in + (0 if self._uploads else t.bytes_out) for t in rows)
        return size * sum(t.seconds for t in rows) / moved

    def _nearest(self, system: Any, work: Workload, limited: bool) -> list[Trial]:
        rows = self._rounds.get((_kind(system.name), limited)) or self._rounds.get(
            (_kind(system.name), not limited)
        )
        if not rows:
            raise SystemExit(
                f"There is no measured trial of {system.name} to estimate by: run make bench once."
            )
        wanted = log(round_of(system, work).longest)
        best = min(rows, key=lambda t: abs(log(self._round(t, system).longest) - wanted))
        return [t for t in rows if (t.work, t.system) == (best.work, best.system)]

    def _round(self, trial: Trial, system: Any) -> Round:
        return round_of(_as_in(trial, system), self._works[trial.work])

    def _held_by(self, trial: Trial, system: Any) -> int:
        return _held(_as_in(trial, system), self._works[trial.work])


def workloads() -> dict[str, Workload]:
    """Those of ``make bench`` and of the matrix, by name."""
    works = [e.work for e in plan(False, ())]
    works += [e.work for part in parts(()) for e in part.experiments]
    return {work.name: work for work in works}


def round_of(system: Any, work: Workload) -> Round:
    """What one round moves."""
    size, clients = work.layout.size, work.clients
    if not isinstance(system, Tree | SharedLifl):
        shards = getattr(system, "shards", 1)
        moved = (clients + 1) * size
        return Round(moved, moved // shards, size, _held(system, work) * shards)
    levels = _levels(system, work)
    calls = [call for level in levels for call in level]
    moved = sum(len(call.sources) + 1 for call in calls) * size
    longest = sum(max(len(call.sources) + 1 for call in level) for level in levels) * size
    return Round(moved, longest, len(calls) * size, size * width(system, work))


def width(system: Any, work: Workload) -> int:
    """How many functions run at once."""
    if isinstance(system, Tree | SharedLifl):
        return max(map(len, _levels(system, work)))
    return int(getattr(system, "shards", 1))


def streams(system: Any) -> bool:
    """Whether what a function holds does not depend on the model."""
    return isinstance(system, Ours) or getattr(system, "variant", "") == "streamed"


def left(kept: Run, experiment: Experiment) -> dict[str, tuple[Any, int]]:
    """What has to run yet of an experiment: by the name of a system, it and how many trials."""
    found = {}
    for system in experiment.systems:
        if experiment.name == CEILING:
            tried = kept.find(CEILING, experiment.work.name, system.name)
            settled = next_cap(kept, experiment.work, system) is None
            count = 0 if settled else max(1, CAPS_TRIED - len(tried))
        else:
            there = kept.find(experiment.name, experiment.work.name, system.name)
            count = experiment.repeats - len(
                {t.repeat for t in there} & {*range(experiment.repeats)}
            )
            if experiment.memory_mib is None and dead(kept, experiment.work, system):
                count = 0
        if count:
            found[system.name] = system, count
    return found


def dead(kept: Run, work: Workload, system: Any) -> bool:
    """Whether a system has finished under no cap."""
    return next_cap(kept, work, system) is None and smallest(kept, work, system) is None


def expect(part: Part, kept: Run, measured: Measured, garbage: int = GARBAGE_BYTES) -> Expected:
    """What is left of a part, with at most so many bytes of garbage before a round."""
    trials, seconds, written, largest, memory, disk, uploads = 0, 0.0, 0, 0, 0, 0, 0.0
    forms: dict[tuple[str, str], int] = {}
    for experiment in part.experiments:
        work = experiment.work
        for system, count in left(kept, experiment).values():
            trials += count
            waves = system.waves if experiment.name == APART else 1
            seconds += count * waves * measured.seconds(system, work, experiment.limited)
            written += count * round_of(system, work).written
            largest = max(largest, round_of(system, work).written)
            memory = max(memory, measured.memory(system, work, experiment.memory_mib or AMPLE_MIB))
            forms[work.name, form_of(system)] = work.form_bytes(form_of(system))
    if trials:
        size = sum(forms.values())
        disk = size + min(written, garbage + largest)
        uploads = measured.upload_seconds(size * (1 + written // max(1, garbage)))
        memory += STORE_BYTES
    return Expected(trials, seconds, uploads, disk, memory)


def fitting(part: Part, measured: Measured, free: int) -> tuple[Part, list[str]]:
    """The part without the systems for whose functions this machine has too little memory, and a
    sentence for each of them."""
    experiments: list[Experiment] = []
    said: dict[str, str] = {}
    for experiment in part.experiments:
        systems = []
        for system in experiment.systems:
            cap = experiment.memory_mib or AMPLE_MIB
            needed = measured.memory(system, experiment.work, cap) + STORE_BYTES
            if needed <= free:
                systems.append(system)
            else:
                said[system.name] = (
                    f"{part.name} leaves {system.name} out: its functions hold {needed / 1e9:.0f} GB at "
                    f"once, and {free / 1e9:.0f} GB are free."
                )
        experiments.append(replace(experiment, systems=tuple(systems)))
    return replace(part, experiments=tuple(e for e in experiments if e.systems)), [*said.values()]


def short_of_disk(needed: int, folder: Path) -> str | None:
    """What is said when a folder has too little space."""
    free = shutil.disk_usage(folder).free
    if needed <= free:
        return None
    return (
        f"This needs {needed / 1e9:.0f} GB of disk, and {folder} has {free / 1e9:.0f} GB free: give "
        "another folder with --folder, or fewer parts with --only or --systems."
    )


def free_memory() -> int:
    """Bytes that processes can have without swapping."""
    for line in Path("/proc/meminfo").read_text(encoding="utf-8").splitlines():
        if line.startswith("MemAvailable:"):
            return int(line.split()[1]) * 1024
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def words(rows: Mapping[str, Expected]) -> str:
    """A table for a terminal, with a line for all parts together."""
    named = {**rows, "together": together(rows)}
    widest = max(map(len, named))
    lines = [
        f"{'part':<{widest}}{'trials left':>13}{'hours':>8}{'GB of disk':>12}{'GB of memory':>14}"
    ]
    for name, one in named.items():
        hours = (one.seconds + one.uploading) / 3600
        lines.append(
            f"{name:<{widest}}{one.trials:>13}{hours:>8.1f}{one.disk / 1e9:>12.0f}{one.memory / 1e9:>14.0f}"
        )
    return "\n".join(lines)


def together(rows: Mapping[str, Expected]) -> Expected:
    """One part after the other."""
    values = rows.values()
    return Expected(
        sum(one.trials for one in values),
        sum(one.seconds for one in values),
        sum(one.uploading for one in values),
        max((one.disk for one in values), default=0),
        max((one.memory for one in values), default=0),
    )


def _kind(name: str) -> str:
    """The name of a system without its number of shards."""
    return name.partition(" M=")[0]


def _as_in(trial: Trial, system: Any) -> Any:
    """The system with as many shards as it had in a trial."""
    if isinstance(system, Ours | Paper):
        return type(system)(int(trial.system.rpartition("=")[2]))
    return system


def _held(system: Any, work: Workload) -> int:
    """What a function's memory goes with: the size of the objects that it reads."""
    return work.layout.size // (system.shards if isinstance(system, Paper) else 1)


def _levels(system: Any, work: Workload) -> Any:
    tree = system if isinstance(system, Tree) else Tree("lifl", "published")
    return tree.levels(work, "")

"""The trials of runs as they are kept, and what they say of caps.

``results/`` holds what somebody measured on some machine, and what the pages are made of. A run
writes into ``results/begun/``, which git ignores: so an interrupted run goes on, a fresh checkout
begins with nothing, and committed results stay until a run has others to put in their place.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from experiments import CAPS, CEILING, UPLOAD, Trial
from held import likely_mib
from report import machine

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from typing import Any

    from updates import Workload

RESULTS = Path(__file__).parent / "results" / "side_by_side.json"
GROWTH_RESULTS = RESULTS.with_name("growth.json")
PAPER_RESULTS = RESULTS.with_name("paper.json")
CLUSTER_RESULTS = RESULTS.with_name("cluster.json")
"""Of ``bench_paper.py``: several runs, each with tables of its own."""

TRAINING_RESULTS = RESULTS.with_name("training.json")


class Run:
    """Trials of one machine."""

    def __init__(self, surroundings: Mapping[str, str], trials: Iterable[Trial]) -> None:
        self.surroundings = dict(surroundings)
        self.trials = list(trials)

    @classmethod
    def of(cls, document: Mapping[str, Any]) -> Run:
        """As it was written."""
        return cls(document["surroundings"], (Trial(**row) for row in document["trials"]))

    def document(self) -> dict[str, Any]:
        """As it is written."""
        rows = [asdict(trial) for trial in self.trials]
        return {"surroundings": self.surroundings, "trials": rows}

    def table(self, experiment: str, work: str) -> list[Trial]:
        """All trials of an experiment with a workload."""
        return [trial for trial in self.trials if _table(trial) == (experiment, work)]

    def find(self, experiment: str, work: str, system: str, **more: int) -> list[Trial]:
        """The trials that are there already."""
        return [
            trial
            for trial in self.trials
            if (trial.experiment, trial.work, trial.system) == (experiment, work, system)
            and all(getattr(trial, name) == value for name, value in more.items())
        ]


class Kept(Run):
    """A run in a file that is whole after each trial."""

    def __init__(self, file: Path, anew: bool) -> None:
        super().__init__({}, ())
        self.file = file
        if file.exists() and not anew:
            there = Run.of(json.loads(file.read_text(encoding="utf-8")))
            self.surroundings, self.trials = there.surroundings, there.trials

    def go_on(self, surroundings: Mapping[str, str]) -> None:
        """Say on what the next trials are measured. Raises SystemExit when functions had other limits in
        the trials that are there: these compare with none of them."""
        theirs, here = self.surroundings.get("limits"), surroundings["limits"]
        if theirs not in (None, here):
            raise SystemExit(
                f"{self.file} was begun with other limits ({theirs}) than there are now ({here}): begin "
                "again with --anew."
            )
        self.surroundings = self.surroundings or dict(surroundings)

    def add(self, trial: Trial) -> None:
        """Keep one more."""
        self.trials.append(trial)
        write(self.file, self.document())


def begun(results: Path, anew: bool) -> Kept:
    """The run that was begun here for these results, or a new one. Raises SystemExit when another
    machine began it: its trials compare with none of this one."""
    kept = Kept(results.parent / "begun" / results.name, anew)
    theirs, here = kept.surroundings.get("machine", machine()), machine()
    if theirs != here:
        raise SystemExit(
            f"{kept.file} was begun on another machine ({theirs}) than this one ({here}): go on there, "
            "or begin again with --anew."
        )
    return kept


def runs(file: Path) -> list[Run]:
    """Of a file that holds several."""
    return [Run.of(one) for one in json.loads(file.read_text(encoding="utf-8"))]


def publish(new: Run, file: Path) -> list[str]:
    """Put the tables of a run in place of older ones, and say which have to wait: a table belongs to
    one run, and goes only for one with all of its systems."""
    older = runs(file) if file.exists() else []
    systems = _systems(trial for run in older for trial in run.trials)
    ours = _systems(new.trials)
    waiting = {table: systems.get(table, set()) - names for table, names in ours.items()}
    ready = {table for table, missing in waiting.items() if not missing}
    found = [Run(r.surroundings, (t for t in r.trials if _table(t) not in ready)) for r in older]
    found.append(Run(new.surroundings, (t for t in new.trials if _table(t) in ready)))
    write(file, [run.document() for run in found if run.trials])
    return [
        f"{': '.join(table)}: the page keeps the older table until {', '.join(sorted(missing))} ran here, too."
        for table, missing in waiting.items()
        if missing
    ]


def write(file: Path, document: Any) -> None:
    """Put JSON in place of what a file holds: all of it or nothing."""
    file.parent.mkdir(exist_ok=True)
    draft = file.with_suffix(".draft")
    draft.write_text(json.dumps(document, indent=1) + "\n", encoding="utf-8")
    draft.rename(file)


def next_cap(kept: Run, work: Workload, system: Any) -> int | None:
    """The next of CAPS to try; None: the smallest is found. Begins with what the system's functions
    should need and the cap beside it, since a round of a large model takes minutes; by halving where these
    two do not settle it."""
    tried = kept.find(CEILING, work.name, system.name)
    low = max((CAPS.index(t.memory_mib) + 1 for t in tried if t.oom), default=0)
    high = min((CAPS.index(t.memory_mib) for t in tried if not t.oom), default=len(CAPS)) - 1
    if low > high:
        return None
    if len(tried) >= 2:
        return CAPS[(low + high) // 2]
    likely = bisect_left(CAPS, likely_mib(system.name, work.clients, work.layout.size))
    return CAPS[min(max(low, likely), high)]


def smallest(kept: Run, work: Workload, system: Any) -> int | None:
    """The smallest cap under which a system has finished; None: under none."""
    finished = [t.memory_mib for t in kept.find(CEILING, work.name, system.name) if not t.oom]
    return min(finished, default=None)


def _table(trial: Trial) -> tuple[str, str]:
    return trial.experiment, trial.work


def _systems(trials: Iterable[Trial]) -> dict[tuple[str, str], set[str]]:
    """By table. An upload, whose system is a form, stands in none: any newer one will do."""
    found: dict[tuple[str, str], set[str]] = {}
    for trial in trials:
        names = found.setdefault(_table(trial), set())
        if trial.experiment != UPLOAD:
            names.add(trial.system)
    return found

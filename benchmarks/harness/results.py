"""Read and write the result files.

``results/`` holds the committed measurements. A run in progress writes to ``results/begun/``, which
Git ignores. An interrupted run can therefore resume, a fresh checkout starts from nothing, and
committed results are replaced only by complete ones.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from harness.machine import machine

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

DIRECTORY = Path(__file__).parents[1] / "results"
RESULTS = DIRECTORY / "side_by_side.json"
TABLE_RESULTS = DIRECTORY / "table.json"
GROWTH_RESULTS = DIRECTORY / "growth.json"
MICRO_RESULTS = DIRECTORY / "micro"

# Values of ``Trial.experiment``.
SPEED = "speed"
MEMORY_CAP = "ceiling"
COST = "cost"

UPLOAD = "upload"
"""The upload of a workload. ``Trial.system`` holds the update format."""

TIMING_MARKER = "timed up to its answer"
"""Part of the stored ``limits`` text. Runs without it included interpreter shutdown in their times."""


@dataclass(frozen=True)
class Trial:
    """One round of one system. Times are wall-clock seconds, and sizes are bytes."""

    experiment: str
    work: str
    system: str
    memory_mib: int
    repeat: int
    oom: bool
    seconds: float = 0.0
    gb_seconds: float = 0.0
    calls: int = 0
    peak_at_once: int = 0
    largest_peak: int = 0
    gets: int = 0
    puts: int = 0
    bytes_out: int = 0
    bytes_in: int = 0
    error: float = 0.0
    """Largest absolute difference from the float64 mean."""

    load: float | None = None
    """One-minute load average before the trial, if recorded."""

    store_cpu_seconds: float | None = None
    """CPU time of the store during the trial, if recorded."""


class Run:
    """Trials measured on one machine."""

    def __init__(self, environment: Mapping[str, str], trials: Iterable[Trial]) -> None:
        self.environment = dict(environment)
        self.trials = list(trials)

    @classmethod
    def from_document(cls, document: Mapping[str, Any]) -> Run:
        """Parse a stored run."""
        return cls(document["surroundings"], (Trial(**row) for row in document["trials"]))

    def document(self) -> dict[str, Any]:
        """Return the run in its stored format."""
        rows = [asdict(trial) for trial in self.trials]
        return {"surroundings": self.environment, "trials": rows}

    def find(self, experiment: str, work: str, system: str, **fields: int) -> list[Trial]:
        """Return the trials that match all given values."""
        return [
            trial
            for trial in self.trials
            if (trial.experiment, trial.work, trial.system) == (experiment, work, system)
            and all(getattr(trial, name) == value for name, value in fields.items())
        ]


class ResultFile(Run):
    """A run that is saved after every trial."""

    def __init__(self, file: Path, restart: bool = False) -> None:
        super().__init__({}, ())
        self.file = file
        if file.exists() and not restart:
            stored = Run.from_document(read_json(file))
            self.environment, self.trials = stored.environment, stored.trials

    def set_environment(self, environment: Mapping[str, str]) -> None:
        """Record the environment. Exits if the stored trials ran under different limits."""
        stored, current = self.environment.get("limits"), environment["limits"]
        if stored not in (None, current):
            raise SystemExit(
                f"{self.file} was measured under different limits ({stored}) than the current ones "
                f"({current}). Restart with --anew."
            )
        self.environment = self.environment or dict(environment)

    def add(self, trial: Trial) -> None:
        """Append a trial and save the file."""
        self.trials.append(trial)
        write_json(self.file, self.document())


def resume(target: Path, restart: bool) -> ResultFile:
    """Open the unfinished run for ``target``, or a new one. Exits if another machine started it."""
    results = ResultFile(target.parent / "begun" / target.name, restart)
    current = machine()
    stored = results.environment.get("machine", current)
    if stored != current:
        raise SystemExit(
            f"{results.file} was started on a different machine ({stored}) than this one ({current}). "
            "Resume it there, or restart with --anew."
        )
    return results


def read_json(file: Path) -> Any:
    """Parse a JSON file."""
    return json.loads(file.read_text(encoding="utf-8"))


def write_json(file: Path, document: Any, sort_keys: bool = False) -> None:
    """Replace a JSON file atomically."""
    file.parent.mkdir(parents=True, exist_ok=True)
    draft = file.with_suffix(".draft")
    draft.write_text(json.dumps(document, indent=1, sort_keys=sort_keys) + "\n", encoding="utf-8")
    draft.replace(file)

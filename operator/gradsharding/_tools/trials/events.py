"""What a trial reports while it runs. Events arrive in the thread that started it."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from gradsharding._tools.reports.report import SeriesReport
from gradsharding._tools.watching.watcher import Snapshot
from gradsharding.api.series import SeriesSpec


@dataclass(frozen=True, slots=True)
class Started:
    """The folder is locked, and its store is open."""

    resumes: bool


@dataclass(frozen=True, slots=True)
class Transferred:
    """Bytes of a model were copied into or out of the store. May arrive in any thread."""

    path: Path
    done: int
    total: int


@dataclass(frozen=True, slots=True)
class Polled:
    """The state of the series. The first such event has the state that this run starts from."""

    snapshot: Snapshot


@dataclass(frozen=True, slots=True)
class Edited:
    """An edit of the series file was noticed."""

    message: str


@dataclass(frozen=True, slots=True)
class Warned:
    """Something needs the user's attention, but the trial continues."""

    message: str


@dataclass(frozen=True, slots=True)
class Finished:
    """The models are saved. The folder is still locked, and ``report.json`` is written next."""

    series: SeriesSpec
    report: SeriesReport


Event = Started | Transferred | Polled | Edited | Warned | Finished
OnEvent = Callable[[Event], None]


def transfer_progress(path: Path, on_event: OnEvent) -> Callable[[int, int], object]:
    """Return the ``progress`` callback of an upload or download."""
    return lambda done, total: on_event(Transferred(path, done, total))

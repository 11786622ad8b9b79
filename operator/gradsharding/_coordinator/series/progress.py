"""Derive the progress of a series from the outcomes of its rounds.

The store is the only source of truth, so the result is the same in every process and after any
restart. Pure, apart from the ``ended`` callback.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from gradsharding.api.series import SKIP, SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ResourceError


class RoundEnd(Enum):
    """The outcome of a round."""

    SUCCEEDED = auto()
    FAILED = auto()


Ended = Callable[[RoundSpec], RoundEnd | None]
"""Returns the outcome of exactly this round, or None if it is running or has not started."""


@dataclass(frozen=True, slots=True)
class EarlyStop:
    """The decision to finish after ``round``, because ``metric`` has stopped improving."""

    round: int
    metric: str
    patience: int

    def describe(self) -> str:
        """Say what happened, for a log, a status or an Event."""
        models = "the last scored model has"
        if self.patience > 1:
            models = f"{self.patience} scored models in a row have"
        return (
            f"finished early after round {self.round}, because {models} not improved on the best "
            f"{self.metric!r}. Raise spec.best.patience to continue"
        )


@dataclass(frozen=True, slots=True)
class SeriesProgress:
    """The position of a series.

    ``current`` is the number of the round to run, or None if all are done.
    ``last_successful_round`` is None until a round succeeds. ``skipped`` lists failed rounds that
    were skipped, and ``dropped`` those that were discarded or abandoned, which count as neither.
    ``missing_model`` explains why the series cannot continue from the model that it went back to.
    With a ``stop``, ``current`` is None although rounds are left.
    """

    current: int | None
    last_successful_round: int | None
    succeeded: int
    skipped: tuple[int, ...]
    dropped: tuple[int, ...] = ()
    missing_model: str | None = None
    stop: EarlyStop | None = None


def series_progress(
    series: SeriesSpec, ended: Ended, since: SeriesProgress | None = None
) -> SeriesProgress:
    """Inspect the rounds in order, continuing from ``since`` if it is given.

    Each round starts from the last successful one, so its spec depends on the earlier outcomes.
    A failed round is skipped if the policy is Skip, or if a later round already succeeded without
    it. Otherwise it is the round to run.
    """
    start = since or SeriesProgress(series.first_round, None, 0, ())
    if start.current is None:
        return start
    before = start.last_successful_round
    succeeded = start.succeeded
    skipped = list(start.skipped)
    for number in range(start.current, series.last_round + 1):
        end = ended(series.round(number, before))
        if end is RoundEnd.SUCCEEDED:
            before = number
            succeeded += 1
        elif end is RoundEnd.FAILED and (
            series.on_round_failure == SKIP or _was_skipped(series, ended, number, before)
        ):
            skipped.append(number)
        else:
            return SeriesProgress(number, before, succeeded, tuple(skipped), start.dropped)
    return SeriesProgress(None, before, succeeded, tuple(skipped), start.dropped)


def _was_skipped(series: SeriesSpec, ended: Ended, number: int, before: int | None) -> bool:
    """Return whether a later round succeeded from the same base as this one.

    This cannot be determined for methods that have no base model.
    """
    if not series.has_base:
        return False
    for later in range(number + 1, series.last_round + 1):
        try:
            end = ended(series.round(later, before))
        except ResourceError:  # it started from another base
            return False
        if end is not RoundEnd.FAILED:
            return end is RoundEnd.SUCCEEDED
    return False

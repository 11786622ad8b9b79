"""Carry out ``spec.discardedRounds`` for a running series, and remember what to tell the user.

``going_back`` has the rules, and ``restart_record`` the stored result.
"""

import logging

from gradsharding._coordinator.series.going_back.review import (
    abort_uploads,
    describe_missing_model,
    remaining_model,
    review_discards,
)
from gradsharding._coordinator.series.history import has_lost_state
from gradsharding._coordinator.series.history_limits import DEFAULT_LIMITS, HistoryLimits
from gradsharding._coordinator.series.outcomes import RoundOutcomes
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.restart_record import (
    read_restarts,
    restarts_key,
    with_restarts,
    write_restarts,
)
from gradsharding._shared.store import Bucket
from gradsharding.api.restarts import Restart, Restarts
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning, ResourceError, StoreError, StoreRefused
from gradsharding.errors.reason import WarningCode

_log = logging.getLogger("gradsharding.series")

_ATTEMPTS = 4


class Discards:
    """Makes no request for a series that never goes back. Methods may raise StoreError.

    Each ``series`` carries the restarts under which its ``progress`` was determined.
    """

    def __init__(self, output: Bucket, limits: HistoryLimits = DEFAULT_LIMITS) -> None:
        self._output = output
        self._limits = limits
        self._problems: tuple[str, ...] = ()
        self._missing: tuple[Restart | None, str] | None = None
        """The restart whose model was missing, and the explanation, which takes many requests."""
        self._maintained: Restart | None = None
        self._state_warnings: tuple[ModelWarning, ...] = ()

    def check(self, series: SeriesSpec) -> None:
        """Raise ResourceError if an entry cannot be applied, or was removed. Writes nothing."""
        series = with_restarts(series, self._output)
        if not series.discarded_rounds and not series.restarts.entries:
            return
        progress = RoundOutcomes(series, self._output, limits=self._limits).progress(None)
        if problems := review_discards(series, self._output, progress).problems:
            raise ResourceError(problems[0])

    def apply(self, series: SeriesSpec, progress: SeriesProgress) -> Restarts:
        """Record the new entries, and return what is stored, which may be another runner's work."""
        wanted, self._problems = review_discards(series, self._output, progress)
        if wanted == series.restarts:
            return wanted
        for _ in range(_ATTEMPTS):
            write_restarts(series, self._output, wanted)
            stored = read_restarts(series, self._output)
            if stored != series.restarts:
                return stored
        raise StoreRefused(
            f"The store {self._output.origin} keeps rejecting the conditional PUT of "
            f"{self._output.name}/{restarts_key(series)} although it is unchanged: check the "
            "store with 'gradsharding doctor'.",
            "PreconditionFailed",
        )

    def missing_model(self, series: SeriesSpec, progress: SeriesProgress) -> str | None:
        """Explain that the model which the series went back to is gone, or return None."""
        restart = series.restarts.latest
        key = remaining_model(series, progress)
        if key is None or self._output.stat(key) is not None:
            return None
        if self._missing is None or self._missing[0] != restart:
            self._missing = restart, describe_missing_model(series, self._output, key)
        return self._missing[1]

    def maintain(self, series: SeriesSpec, progress: SeriesProgress) -> tuple[ModelWarning, ...]:
        """Clean up once after a restart, and return the warnings. Raises nothing."""
        restart = series.restarts.latest
        if restart is not None and restart != self._maintained and not progress.missing_model:
            try:
                self._state_warnings = self._check_state(series, progress)
                if restart.abandoned:
                    abort_uploads(series, self._output, restart.abandoned[-1])
                self._maintained = restart
            except StoreError as error:  # retried by the next call
                _log.debug("series %s: cannot clean up after going back: %s", series.name, error)
        if not self._problems:
            return self._state_warnings
        ignored = ModelWarning(WarningCode.DISCARD_IGNORED, "; ".join(self._problems[:3]))
        return (*self._state_warnings, ignored)

    def _check_state(
        self, series: SeriesSpec, progress: SeriesProgress
    ) -> tuple[ModelWarning, ...]:
        last = progress.last_successful_round
        number = progress.current
        if number is None or not has_lost_state(series, self._output, number, last):
            return ()
        message = (
            f"the state of round {last} no longer exists, so round {number} starts from its model "
            "with a state of zeros. Raise spec.retention.rounds to be able to go back further"
        )
        return (ModelWarning(WarningCode.STATE_RESET, message),)

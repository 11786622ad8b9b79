"""Track a series' metrics and best round, and prune the rounds that have expired.

Everything is derived from the manifests, so a restarted process reaches the same result. A process
that lags behind another one deletes nothing that the other would keep: later rounds start from, and
report on, only the newest model that it knows or later ones.

Each call does a bounded piece of the work, and a ``summary`` hands the progress to the next
process. Which rounds have expired is always read from the manifests.
"""

import logging
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from gradsharding._coordinator.planning.inputs.metrics import MemberCoverage, member_coverage
from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._coordinator.series.history_limits import DEFAULT_LIMITS, HistoryLimits
from gradsharding._coordinator.series.housekeeping.absence import AbsenceTracker
from gradsharding._coordinator.series.housekeeping.pending_writes import PendingWrites
from gradsharding._coordinator.series.housekeeping.pruning import Pruning
from gradsharding._coordinator.series.housekeeping.retention import RankingInDoubt
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.ranking.ranker import Ranker
from gradsharding._coordinator.series.ranking.value import Best
from gradsharding._coordinator.series.summary import (
    Summary,
    commit_of,
    is_long,
    read_summary,
    write_summary,
)
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.store import Bucket
from gradsharding.api.series import NUMBER, SeriesSpec
from gradsharding.errors import (
    ModelWarning,
    ResourceError,
    StoreError,
    StoreRefused,
    StoreUnreachable,
)
from gradsharding.errors.reason import WarningCode

_log = logging.getLogger("gradsharding.series")

_AFTER_END = "and a finished series retries only if you repeat run, or edit its spec in a cluster"

_UNVERSIONED = (None, "null")
"""An object that is written while versioning is suspended has the version "null"."""


@dataclass(frozen=True, slots=True)
class SeriesStanding:
    """The ``metrics`` of the last successful round, the ``best`` round, and current ``warnings``.

    ``coverage`` has the share of that round's weight behind each metric that is partial, and
    ``member_coverage`` the number of members behind every metric. While the history is replayed,
    ``best`` is None.
    """

    metrics: Mapping[str, float] = field(default_factory=dict)
    best: Best | None = None
    warnings: tuple[ModelWarning, ...] = ()
    coverage: Mapping[str, float] = field(default_factory=dict)
    member_coverage: Mapping[str, MemberCoverage] = field(default_factory=dict)


class Maintenance:
    """Maintains one series. Create a new one when the spec or its restarts change. Not thread-safe."""

    def __init__(
        self,
        series: SeriesSpec,
        updates: Bucket,
        output: Bucket,
        home: Bucket | None = None,
        ranker: Ranker | None = None,
        limits: HistoryLimits = DEFAULT_LIMITS,
        writes: PendingWrites | None = None,
    ) -> None:
        """``home`` is the pointer's bucket, and ``ranker`` the one that the pointer follows."""
        self._series = series
        self._limits = limits
        self._output = output
        self._ranker = ranker or Ranker(series, output, home, limits)
        self._writes = writes or PendingWrites(output)
        self._pruning = Pruning(
            series,
            updates,
            output,
            home,
            ranker=self._ranker,
            writes=self._writes,
            batch=limits.prune_batch,
        )
        self._is_behind = False
        self._has_outage = False
        self._has_resumed = False
        self._is_replaying = False
        self._best: Best | None = None
        self._ranking_warnings: list[ModelWarning] = []
        self._save_warnings: list[ModelWarning] = []
        self._version_warnings: list[ModelWarning] = []
        self.has_housekeeping = False
        """Whether the last ``after`` stopped only because it had done its share of the work."""
        self._reset()

    def _reset(self) -> None:
        series = self._series
        self._metrics: Mapping[str, float] = {}
        self._coverage: Mapping[str, float] = {}
        self._member_coverage: Mapping[str, MemberCoverage] = {}
        self._absence = AbsenceTracker(series, self._output)
        self._read = range(series.first_round, series.first_round)
        """The latest rounds, whose manifests have been read."""
        self._commit = ""
        """Identifies the manifest of the newest successful round."""
        self._kept: deque[int] = deque(maxlen=self._pruning.kept_rounds)
        """The newest successful rounds."""
        self._pruning.reset()
        self._saved_at: tuple[int, bool] | None = None
        """The last successful round at the last summary, and whether the series had ended."""

    @property
    def has_backlog(self) -> bool:
        """Whether the last ``after`` has left work that another call would take up."""
        return self._is_behind or self.has_housekeeping

    @property
    def is_ranking_interrupted(self) -> bool:
        """Whether an outage has kept the last ``after`` from finding the best model."""
        return self._has_outage and self._series.best is not None and not self._ranker.is_complete

    def rank(self, last: int | None) -> bool:
        """Return whether the ranking is complete. Leaves a backlog to ``after``. Raises StoreError."""
        self._resume(last)
        if not self._is_replaying:
            self._advance_ranking(last, self._limits.first_piece)
        return not self._is_replaying

    def after(self, progress: SeriesProgress, offered: str | None = None) -> SeriesStanding:
        """Catch up with ``progress``. Blocks, and makes no request if there is nothing to do.

        ``offered`` is the best model that the pointer names, which is kept even if it was beaten
        since. Errors are returned as warnings, and the work is retried by a later call.
        """
        last = progress.last_successful_round
        has_ended = progress.current is None
        outlook = _AFTER_END if has_ended else "and the runner will retry"
        if (self._series.first_round if last is None else last + 1) < self._read.stop:
            self._reset()  # a round's manifest was deleted to run it again
        is_continuing = self.has_housekeeping
        was_replaying = self._is_replaying
        self.has_housekeeping = False
        try:
            self._resume(last)
            self._absence.catch_up(progress)
            is_read = last is None or self._read_latest(last)
            if is_continuing or self._is_behind:
                self._advance_ranking(last, self._limits.piece)
            else:
                self.rank(last)
            problems = self._ranker.problems
            has_unpruned = last is not None and self._prune_if_safe(
                last, is_read, has_ended, offered
            )
            # One more step follows a replay, to put its result into the pointer.
            is_ranking = was_replaying or self._is_replaying
            self.has_housekeeping = is_ranking or not is_read or has_unpruned
            self._writes.flush()
            if last is not None and (is_continuing or self._saved_at != (last, has_ended)):
                self._save(last, has_ended)
            if problems:
                raise ResourceError(problems[0])
        except (StoreError, ResourceError) as error:
            message = f"metrics and retention are behind, {outlook}: {error}"
            _log.debug("series %s: %s", self._series.name, message)
            warnings = [ModelWarning(WarningCode.UPKEEP_FAILED, message)]
            self._is_behind = True
            self._has_outage = isinstance(error, StoreUnreachable)
        else:
            self._is_behind = False
            self._has_outage = False
            warnings = self._pruning.warnings(outlook) or list(self._save_warnings)
        warnings += [*self._ranking_warnings, *self._absence.warnings()]
        warnings += self._version_warnings
        return SeriesStanding(
            self._metrics,
            self._best,
            tuple(warnings),
            self._coverage,
            self._member_coverage,
        )

    def free_space(self, last: int, offered: str | None) -> None:
        """Prune one batch of what has expired by round ``last``. Raises StoreError."""
        self._resume(last)
        is_read = self._read_latest(last)
        self._advance_ranking(last, self._limits.piece)
        self._prune_if_safe(last, is_read, False, offered)
        self._writes.flush()  # as early as possible, since a restart forgets them

    def _resume(self, last: int | None) -> None:
        """Continue from the summary, the first time that this is called."""
        if not self._has_resumed and last is not None and is_long(self._series, last, self._limits):
            stored = read_summary(self._series, self._output)
            try:
                self._pruning.restore(stored)
                if stored.ranking is not None:
                    self._ranker.restore(stored.ranking)
            except (LookupError, TypeError, ValueError, StoreRefused) as error:
                _log.info("series %s: rebuilding the summary: %s", self._series.name, error)
        self._has_resumed = True

    def _save(self, last: int, has_ended: bool) -> None:
        if not is_long(self._series, last, self._limits) or last not in self._kept:
            return
        summary = Summary(self._ranker.state(), *self._pruning.state())
        self._save_warnings = []
        try:
            write_summary(self._series, self._output, last, self._commit, summary)
        except StoreRefused as error:
            message = f"cannot store the summary, so each edit or restart reads all rounds: {error}"
            self._save_warnings = [ModelWarning(WarningCode.UPKEEP_FAILED, message)]
        self._saved_at = (last, has_ended)

    def _advance_ranking(self, last: int | None, limit: int) -> None:
        self._ranker.catch_up(last, limit)
        self._is_replaying = not self._ranker.is_complete
        self._best = None if self._is_replaying else self._ranker.tracker.best
        if not self._is_replaying:
            self._ranking_warnings = self._ranker.warnings()

    def _read_latest(self, last: int) -> bool:
        """Find the rounds that retention keeps, and return whether all of them are known."""
        series = self._series
        needs_earlier = series.best is not None or series.retention is not None
        if last - self._read.stop > (self._limits.first_piece if needs_earlier else 0):
            self._kept.clear()
            self._read = range(last, last)
        for number in range(self._read.stop, last + 1):
            if manifest := self._counted_manifest(number):
                self._ranker.add_if_next(number, manifest)
                self._metrics = manifest.metric_means
                self._coverage = manifest.partial_coverage
                self._member_coverage = member_coverage(manifest)
                self._version_warnings = _warnings_of_versions(series, manifest)
                self._commit = commit_of(manifest)
                self._kept.append(number)
            self._read = range(self._read.start, number + 1)
        for _ in range(self._limits.piece):
            number = self._read.start - 1
            is_full = len(self._kept) == self._kept.maxlen
            if is_full or series.retention is None or number < series.first_round:
                return True
            if self._counted_manifest(number):
                self._kept.appendleft(number)
            self._read = range(number, self._read.stop)
        return False

    def _counted_manifest(self, number: int) -> Manifest | None:
        if self._series.restarts.drops(number):
            return None
        return committed_manifest(self._output, self._series.output_key(number))

    def _prune_if_safe(
        self, last: int, is_read: bool, has_ended: bool, offered: str | None
    ) -> bool:
        """Prune one batch if the kept rounds and the best model are known.

        Returns whether there is more to prune.
        """
        # A record with a problem may rank the best model.
        if not is_read or self._is_replaying or self._ranker.problems:
            return False
        try:
            self._pruning.prune(last, self._kept, has_ended, offered)
        except RankingInDoubt as model:
            _log.info("series %s: ranking again before deleting %s", self._series.name, model)
            self._is_replaying = True
            self._best = None
        return self._pruning.has_work


def _warnings_of_versions(series: SeriesSpec, manifest: Manifest) -> list[ModelWarning]:
    """Warn if a series with retention has aggregated updates that have versions."""
    rows = manifest.document.get("participants", ())
    if series.retention is None or all(row.get("version_id") in _UNVERSIONED for row in rows):
        return []
    updates = series.template["updates"]
    prefix = updates["prefix"].partition(NUMBER)[0]
    message = (
        f"bucket {updates['bucket']!r} is versioned, so what retention deletes takes up space until "
        "a lifecycle rule removes it. Unless you have one, add a NoncurrentVersionExpiration for "
        f"the prefix {prefix!r}, longer than your longest round"
    )
    return [ModelWarning(WarningCode.VERSIONS_KEPT, message)]

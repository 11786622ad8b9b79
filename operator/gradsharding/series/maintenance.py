"""Track a series' metrics and best round, and prune the rounds that have expired.

Everything is derived from the manifests, so a restarted process reaches the same result. A process
that lags behind another one deletes nothing that the other would keep: later rounds start from, and
report on, only the newest model that it knows or later ones.
"""

import logging
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning, ResourceError, StoreError, StoreUnreachable
from gradsharding.planning.inputs.metrics import MemberCoverage, member_coverage
from gradsharding.reason import WarningCode
from gradsharding.rounds.results import committed_manifest
from gradsharding.series.absence import AbsenceTracker
from gradsharding.series.best import Best
from gradsharding.series.prefix_owner import PrefixOwners
from gradsharding.series.progress import SeriesProgress
from gradsharding.series.ranking import Ranker
from gradsharding.series.retention import KeptModels, Pruner
from gradsharding.store import Bucket

_log = logging.getLogger(__name__)

BATCH = 20
"""Rounds pruned per call while the series runs, so that a backlog does not delay the next round."""

RECHECK_AFTER = (1, 4, 16, 64)
"""A pruned round's prefix is listed again after this many rounds, to find late updates."""


@dataclass(frozen=True, slots=True)
class SeriesSummary:
    """The ``metrics`` of the last successful round, the ``best`` round, and current ``warnings``.

    ``coverage`` has the share of that round's weight behind each metric that is partial, and
    ``member_coverage`` the number of members behind every metric.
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
    ) -> None:
        """``home`` is the pointer's bucket, and ``ranker`` the one that the pointer follows."""
        self._series = series
        self._output = output
        self._ranker = ranker or Ranker(series, output, home)
        self._owners = PrefixOwners(series, updates)
        self._pruner = Pruner(series, updates, output, self._owners, home)
        self._is_behind = False
        self._reset()

    def _reset(self) -> None:
        series = self._series
        self._metrics: Mapping[str, float] = {}
        self._coverage: Mapping[str, float] = {}
        self._member_coverage: Mapping[str, MemberCoverage] = {}
        self._absence = AbsenceTracker(series, self._output)
        self._next_unread = self._next_unexpired = series.first_round
        self._kept: deque[int] = deque(maxlen=series.retention.rounds if series.retention else 1)
        """The newest successful rounds."""
        self._planned_for: object = None
        """The position of the series and of its evaluations when work was queued."""
        self._kept_models = KeptModels()
        self._to_prune: set[int] = set()
        self._to_recheck: set[int] = set()
        self._with_model: set[int] = set()
        """The pruned rounds whose model was kept."""
        self._failed: dict[int, str] = {}
        """The error of each round that could not be pruned, least recently tried first."""

    @property
    def has_backlog(self) -> bool:
        """Whether the last ``after`` has left work that another call would take up."""
        return self._is_behind or bool(self._to_prune or self._to_recheck)

    def claim_prefix(self, progress: SeriesProgress) -> None:
        """Record the output that the current round's updates feed. Raises StoreError."""
        assert progress.current is not None
        self._owners.claim(progress.current)

    def after(self, progress: SeriesProgress, offered: str | None = None) -> SeriesSummary:
        """Catch up with ``progress``. Blocks, and makes no request if there is nothing to do.

        ``offered`` is the best model that the pointer names, which is kept even if it was beaten
        since. Errors are returned as warnings, and the work is retried by a later call.
        """
        last = progress.last_successful_round
        has_ended = progress.current is None
        if (self._series.first_round if last is None else last + 1) < self._next_unread:
            self._reset()  # a round's manifest was deleted to run it again
        try:
            self._absence.catch_up(progress)
            if last is not None:
                self._read_manifests(last)
            self._ranker.catch_up(last)
            if problems := self._ranker.problems:
                raise ResourceError(problems[0])  # that record may rank the best model
            if last is not None:
                models = self._ranker.tracker.models
                position = (last, has_ended, self._ranker.first_pending, offered, models)
                if self._planned_for != position:
                    self._plan(last, has_ended, offered)
                    self._planned_for = position
                self._prune(has_ended)
        except (StoreError, ResourceError) as error:
            message = f"metrics and retention are behind and will be retried: {error}"
            _log.debug("series %s: %s", self._series.name, message)
            warnings = [ModelWarning(WarningCode.UPKEEP_FAILED, message)]
            self._is_behind = True
        else:
            self._is_behind = False
            warnings = self._prune_warnings()
        warnings += [*self._ranker.warnings(), *self._owners.warnings, *self._absence.warnings()]
        return SeriesSummary(
            self._metrics,
            self._ranker.tracker.best,
            tuple(warnings),
            self._coverage,
            self._member_coverage,
        )

    def _read_manifests(self, last: int) -> None:
        if self._series.best is None and self._series.retention is None:
            self._next_unread = max(self._next_unread, last)
        for number in range(self._next_unread, last + 1):
            manifest = committed_manifest(self._output, self._series.output_key(number))
            if manifest is not None and not self._series.restarts.drops(number):
                self._ranker.add(number, manifest)
                self._metrics = manifest.metric_means
                self._coverage = manifest.partial_coverage
                self._member_coverage = member_coverage(manifest)
                self._kept.append(number)
            self._next_unread = number + 1

    def _plan(self, last: int, has_ended: bool, offered: str | None) -> None:
        """Queue the work that follows from the manifests read so far."""
        best = self._ranker.tracker.best
        first = self._series.first_round
        is_unranked = self._series.best is not None and best is None
        keys = self._ranker.tracker.models.union([offered] if offered else [])
        kept = KeptModels(keys, former=best is None, every=is_unranked)
        if kept != self._kept_models:
            self._to_prune |= self._with_model
        self._kept_models = kept
        if self._series.retention is None or len(self._kept) != self._kept.maxlen:
            return
        if self._kept[-1] != last or self._output.stat(self._series.output_key(last)) is None:
            # The user may need the older models to recover.
            _log.debug(
                "series %s: retention waits for the missing output of round %d",
                self._series.name,
                last,
            )
            return
        # A model that is not ranked yet may turn out to be the best.
        pending = self._ranker.first_pending
        end = self._kept[0] if pending is None else max(first, min(self._kept[0], pending))
        if end < self._kept[0]:
            _log.debug(
                "series %s: retention waits for the evaluation of model %s",
                self._series.name,
                pending,
            )
        expired = range(self._next_unexpired, end)
        late = (number - age for number in expired for age in RECHECK_AFTER)
        pruned = range(first, self._next_unexpired)
        self._to_recheck.update(pruned if has_ended else filter(pruned.__contains__, late))
        self._to_prune.update(expired)
        self._next_unexpired = end
        # Retries stop at the first failure, so that requests per round stay constant.
        for number in list(self._failed)[: None if has_ended else BATCH]:
            if not self._try(number):
                break

    def _prune(self, has_ended: bool) -> None:
        limit = None if has_ended else BATCH
        for number in sorted(self._to_prune, reverse=True)[:limit]:
            self._try(number)
            self._to_prune.discard(number)
        for number in sorted(self._to_recheck, reverse=True)[:limit]:
            if number not in self._failed:
                self._try(number, only_if_late=True)
            self._to_recheck.discard(number)

    def _try(self, number: int, only_if_late: bool = False) -> bool:
        """Prune a round, and return whether that succeeded. Raises StoreUnreachable."""
        try:
            if only_if_late and not self._pruner.has_updates(number):
                return True
            is_kept = self._pruner.prune(number, self._kept_models)
        except StoreUnreachable:
            raise
        except (StoreError, ResourceError) as error:
            if self._failed.pop(number, None) != str(error):
                _log.info("series %s: cannot prune round %d: %s", self._series.name, number, error)
            self._failed[number] = str(error)
            return False
        self._failed.pop(number, None)
        if is_kept:
            self._with_model.add(number)
        else:
            self._with_model.discard(number)
        return True

    def _prune_warnings(self) -> list[ModelWarning]:
        if not self._failed:
            return []
        number = min(self._failed)
        message = f"retention cannot prune round {number} and will retry: {self._failed[number]}"
        return [ModelWarning(WarningCode.UPKEEP_FAILED, message)]

"""Decide which rounds and updates of a series have expired, and which models outlive them."""

import logging
from collections.abc import Sequence
from typing import Any

from gradsharding._coordinator.series.housekeeping.last_best import LastBest
from gradsharding._coordinator.series.housekeeping.pending_writes import PendingWrites
from gradsharding._coordinator.series.housekeeping.prune_queue import PruneQueue
from gradsharding._coordinator.series.housekeeping.retention import (
    KeptModels,
    Pruner,
    UpdatePruner,
)
from gradsharding._coordinator.series.ranking.ranker import Ranker
from gradsharding._coordinator.series.summary import Summary
from gradsharding._shared.store import Bucket
from gradsharding.api.series import RetentionSpec, SeriesSpec
from gradsharding.errors import ModelWarning

_log = logging.getLogger("gradsharding.series")


class Pruning:
    """Applies ``spec.retention``, with one queue for whole rounds and one for updates alone."""

    def __init__(
        self,
        series: SeriesSpec,
        updates: Bucket,
        output: Bucket,
        home: Bucket | None,
        *,
        ranker: Ranker,
        writes: PendingWrites,
        batch: int,
    ) -> None:
        self._series = series
        self._output = output
        self._ranker = ranker
        self._batch = batch
        self._retention = series.retention or RetentionSpec()
        self._pruner = Pruner(series, updates, output, home, writes)
        self._update_pruner = UpdatePruner(series, updates, output, home, writes)
        self._last_best = LastBest(series, writes)
        self.reset()

    def reset(self) -> None:
        """Forget the queued work."""
        confirms_loss = self._ranker.confirms_loss
        self._queue = PruneQueue(self._series, self._pruner, confirms_loss, self._batch)
        self._update_queue = PruneQueue(
            self._series, self._update_pruner, confirms_loss, self._batch
        )
        self._planned_for: object = None
        """The position of the series and of its evaluations when work was queued."""

    @property
    def kept_rounds(self) -> int:
        """The number of recent successful rounds that ``prune`` needs in ``kept``."""
        return self._retention.rounds or self._retention.updates or 1

    @property
    def has_work(self) -> bool:
        """Whether another ``prune`` would do anything."""
        return self._queue.has_work or self._update_queue.has_work

    def warnings(self, outlook: str) -> list[ModelWarning]:
        """Name the first round that could not be pruned. ``outlook`` says what happens next."""
        return self._queue.warnings(outlook) or self._update_queue.warnings(outlook)

    def state(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the progress with rounds and with updates, for a summary."""
        return self._queue.state(), self._update_queue.state()

    def restore(self, stored: Summary) -> None:
        """Continue from a summary."""
        if stored.retention is not None:
            self._queue.restore(stored.retention)
        if stored.updates is not None:
            self._update_queue.restore(stored.updates)

    def prune(self, last: int, kept: Sequence[int], has_ended: bool, offered: str | None) -> None:
        """Prune one batch of what precedes the ``kept`` rounds. The ranking must be complete.

        Raises StoreError, and RankingInDoubt.
        """
        position = (last, has_ended, self._ranker.first_pending, offered, self._ranker.models)
        if self._planned_for != position:
            self._plan(last, kept, has_ended, offered)
            self._planned_for = position
        self._update_queue.prune()
        self._queue.prune()

    def _plan(self, last: int, kept: Sequence[int], has_ended: bool, offered: str | None) -> None:
        """Queue the work that follows from the manifests read so far."""
        best = self._ranker.tracker.best
        is_unranked = self._series.best is not None and best is None
        keys = self._ranker.models.union([offered] if offered else [])
        if self._series.retention is not None:
            self._last_best.save(self._ranker.tracker.kept)
            keys |= self._last_best.spared()
        unscored = self._unscored_models(kept)
        self._queue.keep(
            KeptModels(keys, former=best is None, every=is_unranked, unscored=unscored)
        )
        updates = self._retention.updates
        fewest = updates or self._retention.rounds
        if fewest is None or len(kept) < fewest:
            return
        if kept[-1] != last or self._output.stat(self._series.output_key(last)) is None:
            # The user may need the older models to recover.
            _log.debug(
                "series %s: retention waits for the missing output of round %d",
                self._series.name,
                last,
            )
            return
        if updates is not None:
            self._update_queue.expire(kept[-updates], has_ended)
        if len(kept) == self._retention.rounds:
            self._expire_rounds(kept[0], has_ended)

    def _unscored_models(self, kept: Sequence[int]) -> frozenset[str]:
        """Return the keys of the last ``retention.rounds`` expired models that have no score."""
        expired = [number for number in self._ranker.tracker.unscored if number not in kept]
        latest = expired[::-1][: self._retention.rounds]
        return frozenset(map(self._series.output_key, latest))

    def _expire_rounds(self, oldest_kept: int, has_ended: bool) -> None:
        first = self._series.first_round
        # A model that is not ranked yet may turn out to be the best.
        pending = self._ranker.first_pending
        end = oldest_kept if pending is None else max(first, min(oldest_kept, pending))
        if end < oldest_kept:
            _log.debug(
                "series %s: retention waits for the evaluation of model %s",
                self._series.name,
                pending,
            )
        self._queue.expire(end, has_ended)

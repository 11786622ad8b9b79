"""Rank the models of a series from what the store holds.

The pointer, the status, retention and reports all take the best model from a ``Ranker``. A runner
has a single one, and any other process reaches the same result from the same objects.

A record that cannot be read leaves a gap. Ranking continues without it, and starts again from the
first round when it is restored, because the result depends on the order of the comparisons.

If the winner has been deleted, a second replay ranks the models that exist. Reading the history
again takes the place of remembering every value.
"""

import sys
from collections.abc import Mapping
from typing import Any

from gradsharding._coordinator.series.history_limits import DEFAULT_LIMITS, HistoryLimits
from gradsharding._coordinator.series.ranking.best import BestTracker
from gradsharding._coordinator.series.ranking.replay import Replay
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.store import Bucket
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning


class Ranker:
    """Ranks by the manifests and frozen evaluations of a series. Not thread-safe.

    ``home`` is the pointer's bucket, which holds the evaluations. Models that the series' restarts
    drop are left out, so create a new ranker after a restart. Methods may raise StoreError.
    """

    def __init__(
        self,
        series: SeriesSpec,
        output: Bucket,
        home: Bucket | None,
        limits: HistoryLimits = DEFAULT_LIMITS,
    ) -> None:
        self._series = series
        self._limits = limits
        self._output = output
        self._home = home
        self._reset()

    def _reset(self) -> None:
        self.is_complete = False
        """Whether the last ``catch_up`` reached the end. Until then, the results decide nothing."""
        self._all = Replay(self._series, self._output, self._home, limits=self._limits)
        self._remaining: Replay | None = None
        """The ranking of the models that exist, while a winner of ``_all`` does not."""
        self._existence: dict[str, bool] = {}
        """Whether each model that won a ranking, or might have, exists."""
        self._existence_at: tuple[int, int | None] | None = None

    @property
    def _replays(self) -> list[Replay]:
        return [self._all] if self._remaining is None else [self._all, self._remaining]

    @property
    def tracker(self) -> BestTracker:
        """The result so far, whose best model exists."""
        winner = self._all.tracker.best
        if self._remaining is None or winner is None or self._existence.get(winner.model):
            return self._all.tracker
        return self._remaining.tracker

    @property
    def models(self) -> frozenset[str]:
        """The keys of the models that retention must keep."""
        # A runner that lags must keep what another one keeps, which has pruned this one's winner.
        return frozenset(key for replay in self._replays for key in replay.tracker.models)

    @property
    def unimproved(self) -> int:
        """The number of models that are known to have lost since the last improvement."""
        if self.problems or not self.is_complete:  # an unread record may hold an improvement
            return 0
        return self._all.tracker.unimproved

    @property
    def best_round(self) -> int | None:
        """The round that produced the best model, or ``firstRound - 1`` for the initial model."""
        best = self.tracker.best
        return None if best is None else self._series.model_number(best.model)

    @property
    def first_pending(self) -> int | None:
        """The first model that may still be ranked, or None in a series without evaluations."""
        return self._all.first_pending

    @property
    def problems(self) -> list[str]:
        """Why records are left out. While there are any, any model may turn out to be the best."""
        found = (problem for replay in self._replays for problem in replay.problems)
        return list(dict.fromkeys(found))

    def warnings(self) -> list[ModelWarning]:
        """List the reasons why the best model may not be the one that the user expects."""
        # A record that cannot be read may hold the value that beat the deleted model.
        is_lost = self.tracker is not self._all.tracker and not self.problems
        return list(self.tracker.warnings(self._all.tracker.best if is_lost else None))

    def state(self) -> dict[str, Any]:
        """Return what ``restore`` needs, as JSON values."""
        return {"all": self._all.state(), "remaining": self._remaining and self._remaining.state()}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a ``state``, or change nothing and raise as ``Replay.restore``."""
        complete = Replay(self._series, self._output, self._home, limits=self._limits)
        complete.restore(state["all"])
        remaining = None
        if state["remaining"] is not None:
            remaining = self._replay_remaining()
            remaining.restore(state["remaining"])
        self._all = complete
        self._remaining = remaining

    def confirms_loss(self, number: int) -> bool:
        """Check a restored ranking before a model is deleted, and start again if it is in doubt."""
        if all(replay.confirms_loss(number) for replay in self._replays):
            return True
        self._reset()
        return False

    def add(self, number: int, manifest: Manifest) -> None:
        """Rank a manifest that the caller has read anyway, after all earlier ones."""
        self._all.read_manifests(number - 1)
        self.add_if_next(number, manifest)

    def add_if_next(self, number: int, manifest: Manifest) -> None:
        """Save ``catch_up`` a request if it would read this manifest next. No requests."""
        self._all.add(number, manifest)

    def catch_up(self, last: int | None, limit: int = sys.maxsize) -> None:
        """Rank the models up to that of ``last``, the last successful round.

        Each replay reads at most ``limit`` rounds; see ``is_complete``.
        """
        series = self._series
        newest = series.first_round - 1 if last is None else last
        restart = series.restarts.latest
        end = newest if restart is None else max(newest, restart.round - 1)
        end = min(end, series.last_round)
        is_rewound = end + 1 < self._all.next_unread  # a manifest was deleted to run it again
        if is_rewound or any(replay.has_changed_gap(end) for replay in self._replays):
            self._reset()
        self.is_complete = False
        if not self._all.advance(end, newest, limit):
            return
        self._expire_existence(newest)
        self.is_complete = self._rank_remaining(end, newest, limit)

    def recheck_models(self) -> None:
        """Make the next ``catch_up`` notice deleted and restored models, as a new round does."""
        self._existence = {}

    def _expire_existence(self, newest: int) -> None:
        position = (newest, self.first_pending)
        if position != self._existence_at:
            self.recheck_models()
            self._existence_at = position
        # No round ends while the series waits for its newest model to be restored.
        key = self._series.output_key(newest)
        if self._existence.get(key) is False:
            del self._existence[key]

    def _rank_remaining(self, end: int, newest: int, limit: int) -> bool:
        """Find a successor for a deleted winner, and return whether that is done."""
        if all(map(self._exists, self._all.tracker.winners)):
            self._remaining = None
            return True
        if self._remaining is None or self._is_outdated(self._remaining.tracker):
            self._remaining = self._replay_remaining()
        return self._remaining.advance(end, newest, limit)

    def _is_outdated(self, tracker: BestTracker) -> bool:
        is_restored = any(self._exists(best.model) for best in tracker.deleted)
        # A winner among all models may be merely unbeaten among the remaining ones.
        unbeaten = [key for key in self._all.tracker.winners if key in tracker.models]
        return is_restored or not all(map(self._exists, [*tracker.winners, *unbeaten]))

    def _replay_remaining(self) -> Replay:
        return Replay(self._series, self._output, self._home, self._look_up, self._limits)

    def _look_up(self, key: str) -> bool:
        """Like ``_exists``, but without remembering every model of the history."""
        if key in self._existence:
            return self._existence[key]
        return self._output.stat(key) is not None

    def _exists(self, key: str) -> bool:
        self._existence[key] = self._look_up(key)
        return self._existence[key]

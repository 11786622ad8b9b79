"""Feed a ``BestTracker`` with the stored records of a series, in order and piece by piece."""

from collections.abc import Callable, Mapping
from typing import Any

from gradsharding._coordinator.evaluation.frozen import FrozenEvaluations
from gradsharding._coordinator.rounds.results import (
    committed_manifest,
    ended_manifest,
    manifest_damage,
)
from gradsharding._coordinator.series.history_limits import DEFAULT_LIMITS, HistoryLimits
from gradsharding._coordinator.series.ranking.best import BestTracker
from gradsharding._coordinator.series.ranking.value import Best
from gradsharding._coordinator.series.records import read_record
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.store import Bucket
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import StoreRefused

RECHECKED_MISSING = 20
"""Deleted manifests that are looked for after a round, which bounds its requests."""


class Replay:
    """One pass over the history, for the models that ``exists`` admits. May raise StoreError."""

    def __init__(
        self,
        series: SeriesSpec,
        output: Bucket,
        home: Bucket | None,
        exists: Callable[[str], bool] = lambda _key: True,
        limits: HistoryLimits = DEFAULT_LIMITS,
    ) -> None:
        self._series = series
        self._output = output
        self.tracker = BestTracker(series, lambda number: not self._is_gap(number), exists, limits)
        self._frozen = FrozenEvaluations(series, output, home)
        self.next_unread = series.first_round
        self._damaged: dict[int, str] = {}
        """The error of each manifest that cannot be parsed."""
        self._missing: list[int] = []
        """The rounds that left no record, least recently looked for first."""
        self._rechecked_at: int | None = None
        self._refusal: str | None = None
        self._restored_before = series.first_round
        """The scores of earlier models than this one may be known only from a summary."""

    @property
    def first_pending(self) -> int | None:
        """The first model that may still be ranked, or None in a series without evaluations."""
        return self._frozen.first_pending

    @property
    def problems(self) -> list[str]:
        """Why records are left out. While there are any, any model may turn out to be the best."""
        problems = list(self._damaged.values())
        if self._series.best is not None:
            problems.extend(self._frozen.damage)
        if self._refusal is not None:
            problems.append(self._refusal)
        return problems

    def state(self) -> dict[str, Any]:
        """Return what ``restore`` needs, as JSON values."""
        return {
            "next": self.next_unread,
            "damaged": list(self._damaged.items()),
            "missing": list(self._missing),
            "evaluations": self._frozen.state(),
            "tracker": self.tracker.state(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue from a ``state``. Raises ValueError unless the records confirm its best values."""
        self.next_unread = int(state["next"])
        self._restored_before = self.next_unread
        self._damaged = dict(state["damaged"])
        self._missing = list(state["missing"])
        self._frozen.restore(state["evaluations"])
        self.tracker.restore(state["tracker"], self._frozen.read)
        for best in self.tracker.kept:
            if not best.evaluated and not self._is_reported(best):
                raise ValueError(f"the manifest of round {best.round} has changed")

    def _is_reported(self, best: Best) -> bool:
        manifest = committed_manifest(self._output, self._series.output_key(best.round))
        if manifest is None or (manifest.base is not None and manifest.base.key != best.model):
            return False
        return manifest.metric_means.get(self._series.best_metric or "") == best.value

    def confirms_loss(self, number: int) -> bool:
        """Check that a model loses by its own records, unless this process has ranked it."""
        series = self._series
        if series.best is None or number >= self._restored_before or series.restarts.drops(number):
            return True
        key = series.output_key(number)
        trial = self.tracker.copy()
        if frozen := self._frozen.read(number):
            trial.add_evaluations(frozen)
        # The next round that counts reports on the model, and so may a discarded one before it.
        for later in range(number + 1, self.next_unread):
            is_dropped = series.restarts.drops(later)
            if is_dropped and later > number + 1:
                continue
            if manifest := committed_manifest(self._output, series.output_key(later)):
                trial.add_metrics(later, manifest, key)
                if not is_dropped:
                    break
            elif manifest_damage(self._output, series.output_key(later)):
                return False
        return key not in trial.models

    def add(self, number: int, manifest: Manifest) -> None:
        """Rank a manifest that the caller has read, if it is the next one. No requests."""
        if number == self.next_unread and not self._series.restarts.drops(number):
            self.tracker.add(number, manifest)
            self.next_unread = number + 1

    def advance(self, end: int, newest: int, limit: int) -> bool:
        """Read up to ``limit`` records of each kind, and return whether none is left.

        ``end`` is the last round to read, and ``newest`` the last model.
        """
        if self._series.best is not None and end - self.next_unread >= limit:
            self.read_manifests(self.next_unread + limit - 1)
            return False
        self.read_manifests(end)
        awaits_first_round = end < self._series.first_round <= self._series.last_round
        if awaits_first_round or self.first_pending is None:
            return True
        stop = self.first_pending + limit
        self._refusal = None
        try:
            for frozen in self._frozen.read_to(newest, stop):
                self.tracker.add_evaluations(frozen)
        except StoreRefused as error:  # evaluations never stop a series
            self._refusal = f"evaluations may be missing: {error}"
        return self.first_pending < stop or stop > newest

    def read_manifests(self, last: int) -> None:
        """Rank the unread rounds up to ``last``."""
        if self._series.best is None:
            self.next_unread = max(self.next_unread, last + 1)
        for number in range(self.next_unread, last + 1):
            if self._series.restarts.drops(number):
                self._read_dropped(number)
                self.next_unread = number + 1
                continue
            key = self._series.output_key(number)
            if manifest := committed_manifest(self._output, key):
                self.tracker.add(number, manifest)
            elif damage := manifest_damage(self._output, key):
                self._damaged[number] = str(damage)
            else:
                ended = ended_manifest(self._output, key)
                # A manifest that was restored between these requests is found by the next recheck.
                if ended is None or ended.outcome != "Failed":
                    self._missing.append(number)
            self.next_unread = number + 1

    def _read_dropped(self, number: int) -> None:
        """Rank the model that a discarded round started from, if that model still counts."""
        series = self._series
        # An abandoned round may commit at any time, so processes would disagree about it.
        if not any(number in restart.discarded for restart in series.restarts.history):
            return
        key = series.output_key(number)
        record = read_record(self._output, key)
        if record is None:
            return
        before = record.before
        if before is not None and series.restarts.drops(before):
            return
        if manifest := committed_manifest(self._output, key):
            model = series.initial_model if before is None else series.output_key(before)
            self.tracker.add_metrics(number, manifest, model)

    def _is_gap(self, number: int) -> bool:
        return number in self._damaged or number in self._missing

    def has_changed_gap(self, last: int) -> bool:
        """Check whether a damaged record was restored or deleted, or a deleted one restored."""
        keys = map(self._series.output_key, self._damaged)
        if not all(manifest_damage(self._output, key) for key in keys):
            return True
        if self._frozen.is_repaired():
            return True
        if self._rechecked_at == last:
            return False
        due = self._missing[:RECHECKED_MISSING]
        if any(committed_manifest(self._output, self._series.output_key(number)) for number in due):
            return True
        self._missing = self._missing[len(due) :] + due
        self._rechecked_at = last
        return False

"""Rank the models of a series from what the store holds.

The pointer, the status, retention and reports all take the best model from a ``Ranker``. A runner
has a single one, and any other process reaches the same result from the same objects.

A record that cannot be read leaves a gap. Ranking continues without it, and starts again from the
first round when it is restored, because the result depends on the order of the comparisons.
"""

from gradsharding.api.series import SeriesSpec
from gradsharding.documents.manifest import Manifest
from gradsharding.errors import StoreRefused
from gradsharding.evaluation.frozen import FrozenEvaluations
from gradsharding.rounds.results import committed_manifest, ended_manifest, manifest_damage
from gradsharding.series.best import BestTracker
from gradsharding.store import Bucket

RECHECKED_MISSING = 20
"""Deleted manifests that are looked for after each round, so that its requests stay bounded."""


class Ranker:
    """Feeds ``tracker`` with the manifests and frozen evaluations of a series. Not thread-safe.

    ``home`` is the pointer's bucket, which holds the evaluations. Rounds that the series' restarts
    drop are left out, so create a new ranker after a restart. Methods may raise StoreError.
    """

    def __init__(self, series: SeriesSpec, output: Bucket, home: Bucket | None) -> None:
        self._series = series
        self._output = output
        self._home = home
        self._reset()

    def _reset(self) -> None:
        self.tracker = BestTracker(self._series, lambda number: not self._is_gap(number))
        """The result so far. It is replaced when ranking starts again."""
        self._frozen = FrozenEvaluations(self._series, self._output, self._home)
        self._next_unread = self._series.first_round
        self._damaged: dict[int, str] = {}
        """What is wrong with each manifest that cannot be parsed."""
        self._missing: list[int] = []
        """The rounds that left no record, least recently looked for first."""
        self._rechecked_at: int | None = None
        self._refusal: str | None = None

    @property
    def best_round(self) -> int | None:
        """The round that produced the best model, or ``firstRound - 1`` for the initial model."""
        best = self.tracker.best
        return None if best is None else self._series.model_number(best.model)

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

    def add(self, number: int, manifest: Manifest) -> None:
        """Rank a manifest that the caller has read anyway, which saves ``catch_up`` a request."""
        self._read_manifests(number - 1)
        if number == self._next_unread and not self._series.restarts.drops(number):
            self.tracker.add(number, manifest)
            self._next_unread = number + 1

    def catch_up(self, last: int | None) -> None:
        """Rank the models up to that of ``last``, the last successful round."""
        if last is None:
            self._reset()
            return
        is_rewound = last + 1 < self._next_unread  # a manifest was deleted to run its round again
        if is_rewound or self._has_changed_gap(last):
            self._reset()
        self._read_manifests(last)
        self._refusal = None
        try:
            for frozen in self._frozen.read_to(last):
                self.tracker.add_evaluations(frozen)
        except StoreRefused as error:  # evaluations never stop a series
            self._refusal = f"evaluations may be missing: {error}"

    def _read_manifests(self, last: int) -> None:
        if self._series.best is None:
            self._next_unread = max(self._next_unread, last + 1)
        for number in range(self._next_unread, last + 1):
            if self._series.restarts.drops(number):
                self._next_unread = number + 1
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
            self._next_unread = number + 1

    def _is_gap(self, number: int) -> bool:
        return number in self._damaged or number in self._missing

    def _has_changed_gap(self, last: int) -> bool:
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

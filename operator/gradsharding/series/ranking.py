"""Rank the models of a series from what the store holds.

The pointer, the status, retention and reports all take the best model from a ``Ranker``. A runner
has a single one, and any other process reaches the same result from the same objects.

A record that cannot be read leaves a gap. Ranking continues without it, and starts again from the
first round when it is restored, because the result depends on the order of the comparisons.
"""

from gradsharding.api.series import SeriesSpec
from gradsharding.documents.manifest import Manifest
from gradsharding.errors import ModelWarning, StoreRefused
from gradsharding.evaluation.frozen import FrozenEvaluations
from gradsharding.rounds.results import committed_manifest, ended_manifest, manifest_damage
from gradsharding.series.best import BestTracker
from gradsharding.series.records import read_record
from gradsharding.store import Bucket

RECHECKED_MISSING = 20
"""Deleted manifests, and models, that are looked for after a round, which bounds its requests."""


class Ranker:
    """Feeds ``tracker`` with the manifests and frozen evaluations of a series. Not thread-safe.

    ``home`` is the pointer's bucket, which holds the evaluations. Models that the series' restarts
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
        self._existence: dict[str, bool] = {}
        """Whether each model that won a ranking exists, least recently looked for first."""
        self._existence_at: tuple[int, int | None] | None = None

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

    def warnings(self) -> list[ModelWarning]:
        """List the reasons why the best model may not be the one that the user expects."""
        return list(self.tracker.warnings(has_unread_records=bool(self.problems)))

    def add(self, number: int, manifest: Manifest) -> None:
        """Rank a manifest that the caller has read anyway, which saves ``catch_up`` a request."""
        self._read_manifests(number - 1)
        if number == self._next_unread and not self._series.restarts.drops(number):
            self.tracker.add(number, manifest)
            self._next_unread = number + 1

    def catch_up(self, last: int | None) -> None:
        """Rank the models up to that of ``last``, the last successful round."""
        series = self._series
        newest = series.first_round - 1 if last is None else last
        restart = series.restarts.latest
        end = newest if restart is None else max(newest, restart.round - 1)
        end = min(end, series.last_round)
        is_rewound = end + 1 < self._next_unread  # a manifest was deleted to run its round again
        if is_rewound or self._has_changed_gap(end):
            self._reset()
        self._read_manifests(end)
        if end >= series.first_round:
            self._read_evaluations(newest)
        self._skip_deleted(newest)

    def recheck_models(self) -> None:
        """Make the next ``catch_up`` notice deleted and restored models, as a new round does."""
        deleted = [key for key, exists in self._existence.items() if not exists]
        self._existence = dict.fromkeys(deleted[RECHECKED_MISSING:], False)

    def _skip_deleted(self, newest: int) -> None:
        position = (newest, self.first_pending)
        if position != self._existence_at:
            self.recheck_models()
            self._existence_at = position
        # No round ends while the series waits for its newest model to be restored.
        key = self._series.output_key(newest)
        if self._existence.get(key) is False:
            del self._existence[key]
        self.tracker.skip_deleted(self._exists)

    def _exists(self, key: str) -> bool:
        if key not in self._existence:
            self._existence[key] = self._output.stat(key) is not None
        return self._existence[key]

    def _read_evaluations(self, last: int) -> None:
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
                self._read_dropped(number)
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

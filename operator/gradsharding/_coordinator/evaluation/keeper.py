"""Open a record for each model that a pointer names, and freeze it once.

The record holds the time at which it was opened, so a restart does not extend the wait. Freezing
uses If-Match, so the first of several runners decides the result.
"""

import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from gradsharding._coordinator.evaluation.frozen import (
    publishes_evaluations,
    with_current_members,
    with_valid_weights,
)
from gradsharding._coordinator.members.documents import concurrently
from gradsharding._coordinator.rounds.checks.membership import describe_members
from gradsharding._coordinator.rounds.state.timing import HANG_SECONDS
from gradsharding._shared.documents.evaluation import (
    Evaluation,
    ModelEvaluations,
    ModelId,
    evaluation_key,
    read_record,
    record_key,
    with_arrivals,
)
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.arrivals import Arrivals, KnownEtags
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import StoreError, StoreUnreachable

_log = logging.getLogger("gradsharding.evaluation")

FINAL_POLL_SECONDS = 2.0
"""The time between checks while a series only waits for evaluations."""

RECENT_MODELS = 10
"""The number of recent open models that accept scores. Each step checks them for new scores.
An absent member keeps many models open, and checking all of them would make steps slow."""


class EvaluationKeeper:
    """Opens and freezes a series' records in ``home``, the pointer's bucket. Not thread-safe.

    Methods raise only StoreUnreachable. Any other error is kept in ``failure`` and retried.
    """

    def __init__(
        self, series: SeriesSpec, home: Bucket, clock: Callable[[], float] = time.time
    ) -> None:
        assert series.pointer is not None
        self.series = series
        """The spec. Its members may be replaced at any time."""
        self.failure: StoreError | None = None
        self.closed = 0
        """Rises whenever ``advance`` freezes a record, or finds that another runner has frozen or
        replaced it. Callers compare it with an earlier value to notice that scores became final."""
        self._home = home
        self._arrivals = Arrivals(home)
        self._pointer_key = series.pointer.key
        self._clock = clock
        self._outage_since: float | None = None
        self._is_enabled = publishes_evaluations(series)
        self._wait = series.evaluation.deadline_seconds if series.evaluation else 0
        self._reset()

    def _reset(self) -> None:
        self._next_unread = self.series.first_round - 1
        self._skipped_before = self._next_unread
        """Records of earlier models than this one may not have been read."""
        self._offered: ModelId | None = None
        """The latest model that is known to have a record."""
        self._open: dict[int, ModelEvaluations] = {}
        self._objects: dict[int, dict[tuple[str, str], Evaluation | str]] = {}
        self._latest: dict[str, int] = {}
        """The latest model that each member has reported on."""
        self.scored_since: dict[str, float] = {}
        """A time after which each member is known to have sent an evaluation."""
        self._listed_at: dict[int, float] = {}
        self._extensions: dict[int, float] = {}
        """The seconds of outages during which each open record has waited."""

    @contextmanager
    def crediting_outages(self) -> Iterator[None]:
        """Stop the deadlines while the enclosed request hangs, or from its failure to a success."""
        begun = self._clock()
        try:
            yield
        except StoreError:
            if self._outage_since is None:
                self._outage_since = begun
            raise
        now = self._clock()
        if self._outage_since is None and now - begun > HANG_SECONDS:
            self._outage_since = begun
        if self._outage_since is not None:
            seconds = max(0.0, now - self._outage_since)
            self._extensions = {
                number: self._extensions.get(number, 0.0) + seconds for number in self._open
            }
            self._outage_since = None

    @property
    def open_models(self) -> list[int]:
        """The latest models that still accept evaluations."""
        return sorted(self._open)[-RECENT_MODELS:]

    def unscored_by(self, member: str) -> dict[int, ModelId]:
        """Return the models that count and await a member's scores, by number."""
        return {
            number: record.model
            for number, record in self._open.items()
            if member in self._awaited_for(record) and not self.series.restarts.drops(number)
        }

    def deadlines(self) -> dict[str, int]:
        """Return when each open record is frozen at the latest, by the key of its model."""
        return {
            record.model.key: math.ceil(self._deadline(record)) for record in self._open.values()
        }

    def _watched_models(self) -> set[int]:
        """Return the open models whose scores may arrive next. Evaluators start with the oldest."""
        watched = set(self.open_models)
        for evaluator in self.series.evaluators:
            watched.update(sorted(self.unscored_by(evaluator))[:RECENT_MODELS])
        return watched

    @property
    def awaited(self) -> tuple[str, ...] | None:
        """The members that some open record waits for, or None if there is no reason to wait."""
        records = list(self._open.values())
        if not records or (self.failure and all(map(self._is_overdue, records))):
            return None  # a store that refuses the freezing must not hold up the series forever
        return tuple(sorted({name for record in records for name in self._awaited_for(record)}))

    def catch_up(self, pointer: Pointer | None) -> None:
        """Find the open records of the pointer's model and those before it. Writes nothing."""
        with self._recording_failure():
            if (number := self._number(pointer)) is not None:
                self._read_before(number)
                self._read(number)

    def is_left_behind(self, number: int) -> bool:
        """Return whether a model is older than all records that ``catch_up`` has read.

        ``catch_up`` reads backwards, and stops after ``RECENT_MODELS`` closed records in a row. An
        older record can still be open if a runner stopped before freezing it. The ranking would
        wait for it forever, so the caller must pass its number to ``include``.
        """
        return number < self._skipped_before

    def include(self, number: int) -> None:
        """Read an old record that ``catch_up`` skipped, so that ``advance`` can freeze it.

        The next few records are read with it, because they were probably left open too.
        """
        if number in self._open:
            return
        with self._recording_failure():
            for old in range(number, self._skipped_before)[:RECENT_MODELS]:
                self._read(old)

    def offer(self, pointer: Pointer | None) -> None:
        """Open the record of the pointer's model, unless it exists."""
        if pointer is None or pointer.model is None or (number := self._number(pointer)) is None:
            return
        model = ModelId(pointer.model.key, pointer.model.etag)
        if model == self._offered:
            return
        with self._recording_failure():
            if number < self._next_unread:
                self._reset()  # the round ran again or the series went back, so later models are void
            self._read_before(number)
            if number >= pointer.round and not pointer.has_ended:
                return  # sites evaluate nothing during a pause, so their time must not run yet
            scorers = tuple(name for name in self.series.scorers if not pointer.rests(name))
            opened = ModelEvaluations(number, model, self._clock(), scorers)
            stored = self._write(opened, unless=lambda found: found.model == model)
            if stored is not None and stored.model == model:
                self._remember(stored)
                self._offered = model
                self._next_unread = number + 1

    def is_due(self) -> bool:
        """Return whether ``advance`` may have anything to do, without a listing."""
        if self.failure is not None:
            return True
        senders: dict[str, dict[str, str | None]] = {}
        watched = self._watched_models()
        for number, record in self._open.items():
            awaited = self._awaited_for(record)
            if not awaited or self._is_overdue(record):
                return True
            if number in watched:
                for name, known in self._known_etags(number, awaited):
                    senders.setdefault(name, {}).update(known)
        return self._arrivals.check_next(list(senders.values()))

    def _known_etags(self, number: int, names: list[str]) -> Iterator[tuple[str, KnownEtags]]:
        prefix = self.series.evaluations_prefix(number)
        etags = dict(self._objects.get(number, {}).keys())
        for name in names:
            key = evaluation_key(prefix, name)
            yield name, {key: etags.get(key)}

    def advance(self, pointer: Pointer | None) -> float:
        """Freeze the records that are complete or overdue. Returns ``delay``."""
        self.failure = None
        self.offer(pointer)
        watched = self._watched_models()
        # Newest first: an earlier model is listed after the evaluation that shows a member past it.
        for number in sorted(self._open, reverse=True):
            record = self._open[number]
            if number in watched or self._is_overdue(record) or not self._awaited_for(record):
                with self._recording_failure():
                    self._collect(record)
        return self.delay(pointer)

    def delay(self, pointer: Pointer | None) -> float:
        """Return the most seconds until ``is_due`` should be asked again."""
        has_ended = pointer is not None and pointer.has_ended
        return FINAL_POLL_SECONDS if has_ended and self.awaited is not None else math.inf

    def _collect(self, opened: ModelEvaluations) -> None:
        is_overdue = self._is_overdue(opened)  # before the listing, which then misses nothing
        current = with_current_members(self.series, opened)
        known = self._objects.setdefault(opened.number, {})
        seen = {key for key, _etag in known}
        listed_at = self._clock()
        found = with_arrivals(
            self._home, self._pointer_key, current, known, concurrently, self.series.best_metric
        )
        self._note_senders(found, seen, listed_at)
        self._remember(found)
        # Keep the stored members, or an edit that is undone would still change who is awaited.
        self._open[found.number] = replace(found, members=opened.members)
        awaited = self._awaited_for(found)
        if awaited and not is_overdue:
            _log.debug(
                "series %s: waiting for the evaluation of model %d by %s",
                self.series.name,
                found.number,
                describe_members(awaited),
            )
            return
        frozen = replace(with_valid_weights(self.series, found), frozen=self._clock())
        stored = self._write(
            frozen, lambda existing: existing.frozen is not None or existing.model != found.model
        )
        if stored is not None and (stored.frozen is not None or stored.model != found.model):
            del self._open[opened.number], self._objects[opened.number]
            del self._listed_at[opened.number]
            self.closed += 1
            if stored is frozen:  # otherwise another runner was first
                _log.info(
                    "series %s: froze the evaluations of model %d, with %d of %d members",
                    self.series.name,
                    frozen.number,
                    len(frozen.sites),
                    len(frozen.members),
                )
        else:
            key = record_key(self._pointer_key, opened.number)
            raise StoreError(
                f"the store rejects If-Match on PUT of {self._home.name}/{key}: check it with "
                "'gradsharding doctor'"
            )

    def _note_senders(self, found: ModelEvaluations, seen: set[str], listed_at: float) -> None:
        """Date the evaluations that the previous listing, whose keys are ``seen``, did not have."""
        # The record's own time would not do: a model can be scored during a pause, before it opens.
        previous = self._listed_at.get(found.number, 0.0)
        self._listed_at[found.number] = listed_at
        prefix = self.series.evaluations_prefix(found.number)
        for name in found.sites:
            if evaluation_key(prefix, name) not in seen:
                self.scored_since[name] = max(previous, self.scored_since.get(name, 0.0))

    def _write(
        self, new: ModelEvaluations, unless: Callable[[ModelEvaluations], bool]
    ) -> ModelEvaluations | None:
        """Store a record unless the existing one is to be kept, and return the one that is stored."""
        home = self._home
        key = record_key(self._pointer_key, new.number)
        # If it is replaced in between, the ETag is stale and the write fails safely.
        info = home.stat(key)
        found = None if info is None else read_record(home, self._pointer_key, new.number)
        if found is not None and unless(found):
            return found
        body = new.to_json()
        if home.put_new(key, body) if info is None else home.put_over(key, body, info.etag):
            return new
        return read_record(home, self._pointer_key, new.number)

    def _read_before(self, number: int) -> None:
        """Read earlier records, newest first, until ``RECENT_MODELS`` in a row are not open.

        Older ones are then normally frozen too: their deadlines are earlier, and a site that has
        scored a later model never returns to them.
        """
        closed = 0
        for earlier in reversed(range(self._next_unread, number)):
            if closed == RECENT_MODELS:
                self._skipped_before = earlier + 1
                break
            self._read(earlier)
            closed = 0 if earlier in self._open else closed + 1
        self._next_unread = max(self._next_unread, number)

    def _read(self, number: int) -> None:
        if (found := read_record(self._home, self._pointer_key, number)) is not None:
            self._remember(found)

    def _remember(self, found: ModelEvaluations) -> None:
        if found.frozen is None:
            self._open[found.number] = found
        for name in set(found.members).difference(found.missing):
            self._latest[name] = max(found.number, self._latest.get(name, found.number))

    def _awaited_for(self, found: ModelEvaluations) -> list[str]:
        """List the members that may still report. A site never returns to an earlier model."""
        number = found.number
        return [
            name for name in self._members(found) if self._latest.get(name, number - 1) < number
        ]

    def _is_overdue(self, found: ModelEvaluations) -> bool:
        now = self._clock() if self._outage_since is None else self._outage_since
        return now >= self._deadline(found)

    def _deadline(self, found: ModelEvaluations) -> float:
        return found.opened + self._wait + self._extensions.get(found.number, 0.0)

    def _members(self, found: ModelEvaluations) -> tuple[str, ...]:
        return self.series.scorers_among(found.members)

    def _number(self, pointer: Pointer | None) -> int | None:
        """Return the number of the model that a pointer offers for evaluation."""
        if not self._is_enabled or pointer is None or not (pointer.evaluation and pointer.model):
            return None
        return self.series.model_number(pointer.model.key)

    @contextmanager
    def _recording_failure(self) -> Iterator[None]:
        try:
            yield
        except StoreUnreachable:
            raise
        except StoreError as error:
            _log.debug("series %s: cannot record evaluations: %s", self.series.name, error)
            self.failure = error

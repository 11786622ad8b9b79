"""Decide between reconciliations whether a collecting round has news, with few requests.

A round with members asks for the update of one missing member. It also lists its prefix, but
rarely, to find replaced updates and other keys. A round that cannot know the keys always lists.
"""

from collections.abc import Callable, Sequence
from math import inf

from gradsharding._coordinator.rounds.checks.membership import RoundMembers
from gradsharding._coordinator.rounds.collection.collect import closing_count
from gradsharding._coordinator.rounds.collection.collection_status import listing_state
from gradsharding._coordinator.rounds.reading.collected import Collected
from gradsharding._coordinator.rounds.rules.context import Context
from gradsharding._coordinator.rounds.state.timing import PeekCadence
from gradsharding._shared.store.arrivals import Arrivals, KnownEtags
from gradsharding._shared.update_key import update_key

_PRECISION = 1000
"""A round with members does not poll more quickly than its age divided by this."""


class UpdatePeeks:
    """The peeks of one round. ``collect`` lists and inspects its updates. Not thread-safe."""

    def __init__(self, context: Context, collect: Callable[[], Collected]) -> None:
        self.peek_delay = inf
        """Seconds from the last call until the next ``peek`` is due."""
        self._context = context
        self._collect = collect
        self._cadence = PeekCadence(context.timing)
        self._arrivals = Arrivals(context.updates)
        self._started = 0.0
        self._unusable: Sequence[str] = ()
        self._reported: object = None
        """The updates and status notices that the last reconciliation waited with."""
        self._reported_at = 0.0
        self._collected = Collected(0, None, (), ())
        self._seen: object = None
        self._senders: list[KnownEtags] | None = None
        self._listing_due = 0.0

    def follow(
        self, collected: Collected, unusable: Sequence[str], *, started: float, begun: float
    ) -> None:
        """Continue from the listing of a reconciliation that has ``begun`` at this Unix time.

        ``unusable`` has the keys of accepted updates that must be replaced, and ``started`` is the
        beginning of the collection.
        """
        self._started = started
        self._unusable = unusable
        self._adopt(collected)
        self._reported = self._news
        self._reported_at = self._context.monotonic()
        self._schedule(took=self._context.clock() - begun)

    def peek(self) -> bool:
        """Return whether to reconcile now. Raises GradsShardingError."""
        begun = self._context.monotonic()
        # A stream of updates changes the status no more often than the shortest interval.
        may_report = begun - self._reported_at >= self._context.timing.shortest
        if self._senders is None or begun >= self._listing_due:
            self._adopt(self._collect())
        elif self._arrivals.check_next(self._senders):
            # A reconciliation lists anyway, so do not list first if the round may close.
            if may_report or self._missing <= 1:
                return True
            self._adopt(self._collect())
        self._schedule(took=self._context.monotonic() - begun)
        return self._news != self._reported and (self._missing <= 0 or may_report)

    @property
    def _news(self) -> object:
        """A comparable snapshot of all that the round's status shows."""
        return self._seen, self._collected.attendance

    @property
    def _missing(self) -> float:
        """The number of further updates that would end the collection."""
        needed = closing_count(self._context.spec, self._collected)
        return inf if needed is None else needed - len(self._collected.accepted)

    def _adopt(self, collected: Collected) -> None:
        age = self._context.clock() - self._started
        self._collected = collected
        self._seen = listing_state(collected)
        self._senders = self._awaited_keys(collected)
        self._listing_due = self._context.monotonic() + self._context.timing.listing_pause(age)

    def _awaited_keys(self, collected: Collected) -> list[KnownEtags] | None:
        """Return the keys of each awaited member, or None if only a listing finds the updates."""
        if collected.attendance is None:
            return None
        prefixes = tuple(collected.lateness) or (self._context.spec.updates.prefix,)
        members = RoundMembers(collected.attendance.members, prefixes)
        responses = set(collected.responses)
        found = responses.union(rejection.key for rejection in collected.rejected)
        usual = {update_key(prefix, name) for prefix in prefixes for name in members.names}
        if any(map(members.includes, found - usual)):
            return None  # where one site sends a folder, the others probably do too
        senders: list[KnownEtags] = []
        for name in members.without(responses.difference(self._unusable)):
            keys = [update_key(prefix, name) for prefix in prefixes]
            senders.append({key: collected.etags.get(key) for key in keys})
        return senders

    def _schedule(self, took: float) -> None:
        age = self._context.clock() - self._started
        self.peek_delay = self._cadence.after(
            self._seen,
            now=self._context.monotonic(),
            took=took,
            age=age,
            updates=self._collected.found,
            ignored=sum(self._collected.ignored.values()),
            missing=self._missing,
        )
        if self._senders is not None:
            quickest = min(age / _PRECISION, self._context.timing.shortest)
            self.peek_delay = max(self.peek_delay, quickest)

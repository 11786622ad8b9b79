"""Move a round's collection deadline, so that trouble which passes takes no time from its sites.

Nothing else moves it: a round and its runner report what happened, and read the result.

- While the store fails, the deadline stands still. In a series, it also does during a hang.
- A runner that was absent renews a deadline that has passed without a quorum. It was absent if it
  has just started, if its clock has jumped, or if it was frozen until after the deadline.
- After a step back of the clock, no more than the round's full time is left.
- A series may renew the deadline for silent members: see ``rounds/checks/silence.py``.
- A round that has its quorum gives a full bucket of updates at most one more deadline.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf

from gradsharding._coordinator.rounds.checks.silence import Silence, renewal_limit
from gradsharding._coordinator.rounds.rules.context import Context
from gradsharding._coordinator.rounds.secure.exchange import SecureCollection
from gradsharding._coordinator.rounds.state.deadline import Deadline
from gradsharding._coordinator.rounds.state.round_store import Listing
from gradsharding._coordinator.rounds.state.timing import HANG_SECONDS
from gradsharding._shared.store.clock import JUMP_SECONDS
from gradsharding.errors import StoreRefused, StoreUnreachable

FROZEN_SECONDS = 30.0
"""A runner that is this late was frozen, as by Ctrl-Z, which stops neither of its clocks."""


class CollectionTimer:
    """The deadline of one round, and those of its secure phases. Not thread-safe.

    Args:
        context: The round.
        exchange: Its phases, if it is secure.
        started: The start of the collection, in Unix seconds.
        is_stored: Whether the round is of a series, and so may have a stored deadline.
        monotonic: A clock that never jumps. Without one, jumps and freezes go unnoticed.
    """

    def __init__(
        self,
        context: Context,
        exchange: SecureCollection | None,
        started: float,
        *,
        is_stored: bool,
        monotonic: Callable[[], float] | None,
    ) -> None:
        self._spec = context.spec
        self._clock = context.clock
        self._monotonic = monotonic
        self._exchange = exchange
        self._seconds = context.spec.updates.deadline_seconds
        self._deadline = Deadline(context.output, context.keys, self._seconds, started)
        self.was_absent = is_stored
        """Whether the round may have been without a runner, so that ``take_over`` is due."""
        self._is_stored = is_stored
        self._must_load = is_stored
        # A single round may share its prefix with so many objects that every listing is slow.
        self._hang_seconds = HANG_SECONDS if is_stored else inf
        self._started = started
        self._outage_since: float | None = None
        self._follows_outage = False
        self._hung_seconds = 0.0
        """The duration of the hangs that have not extended the deadline yet."""
        self._busy_since = inf
        self._wait_ends = inf
        """The deadline, or the end of a secure phase, that the sites were last given."""
        self._next_due = inf
        self._was_frozen = False
        self._clock_offset = 0.0 if monotonic is None else self._clock() - monotonic()

    @property
    def until(self) -> float:
        """The deadline, in Unix seconds."""
        return self._deadline.until

    @property
    def started(self) -> float:
        """The Unix time at which the round last got its full time."""
        return self._deadline.started

    @property
    def renewals(self) -> int:
        """The number of deadlines that silent members have made the round miss."""
        return self._deadline.renewals

    @property
    def renewals_left(self) -> int:
        """The number of further deadlines that a limited wait may take."""
        return max(0, renewal_limit(self._spec) - self._deadline.limited_renewals)

    @property
    def has_news(self) -> bool:
        """Whether the next reconciliation may move the deadline."""
        return self.was_absent or self._hung_seconds > 0

    @contextmanager
    def using_store(self) -> Iterator[None]:
        """Notice whether the enclosed requests fail or hang, and whether the runner was absent."""
        self._check_clock()
        self._check_punctuality()
        self._busy_since = self._clock()
        try:
            yield
        except StoreUnreachable, StoreRefused:
            self.note_outage(self._busy_since)
            raise
        self._measure()

    def note_outage(self, since: float) -> None:
        """Stop the deadlines until the next ``update``.

        Rejected keys count too, since they have also signed the sites' URLs.
        """
        self._next_due = inf
        if self._outage_since is None:
            self._outage_since = since

    def note_earlier_outage(self) -> None:
        """Give the collection its full time again, after an outage whose start is unknown."""
        self._follows_outage = True

    def note_step(self, until: float | None) -> None:
        """Record a successful reconciliation, which waits for the sites ``until`` then, or not."""
        self._outage_since = None
        self._wait_ends = inf if until is None else until

    def expect_in(self, seconds: float) -> None:
        """Record when the runner should use the store again, if the deadline is not sooner."""
        self._next_due = min(self._clock() + seconds, self._wait_ends)

    def update(self, listing: Listing, started: float) -> None:
        """Apply a resumption, a stored deadline, and the outages so far. Raises StoreError."""
        if started != self._started:  # resuming restarted the collection
            self._started = started
            self._deadline.restart(started)
        if self._must_load:
            self._deadline.load(listing)
            self._must_load = False
        now = self._measure()
        lost = self._hung_seconds
        if self._outage_since is not None:  # the store has responded again
            lost += max(0.0, now - self._outage_since)
        self._hung_seconds = 0.0
        self._outage_since = None
        self._deadline.extend(lost)
        if self._exchange is not None:
            self._exchange.postpone(lost)
        if self._follows_outage:
            self._deadline.restart(now)
            self._follows_outage = False

    def take_over(self, now: float, count_updates: Callable[[], int]) -> None:
        """Keep the runner's absence from failing the round. Raises StoreError."""
        if self._needs_new_deadline(now, count_updates):
            self._deadline.restart(now)
        if self._exchange is not None:
            self._exchange.restart()
        self.was_absent = False

    def renew(self, silence: Silence) -> bool:
        """Give silent members another deadline. Returns False if they have had their last."""
        if silence.is_limited and not self.renewals_left:
            return False
        self._deadline.renew(self._measure(), is_limited=silence.is_limited)
        self._hung_seconds = 0.0
        return True

    def extend_within_limit(self, seconds: float) -> None:
        """Give the other sites of a round that has its quorum more time: one deadline in all."""
        self._deadline.extend_up_to(seconds, self._seconds)

    def suspend(self, listing: Listing) -> None:
        """Forget the deadlines, which begin again when the round resumes. Raises StoreError."""
        if self._exchange is not None:
            self._exchange.restart()
        self._deadline.discard(listing)

    def save(self) -> None:
        """Store the deadline of a series' round, if it has moved. Raises StoreError."""
        if self._is_stored:
            self._deadline.save()

    def _needs_new_deadline(self, now: float, count_updates: Callable[[], int]) -> bool:
        left = self._deadline.until - now
        if left > self._seconds + JUMP_SECONDS:  # the clock has stepped back since it was set
            return True
        # The sites of a secure round are promised half of the time for training.
        is_short = left < self._seconds / 2
        if self._exchange is not None and is_short and self._exchange.is_before_training():
            return True
        if left > 0:
            return False
        return count_updates() < self._spec.least_updates

    def _measure(self) -> float:
        """Record a hang of the requests since the last call, and return the current time."""
        self._check_clock()
        now = self._clock()
        took = now - self._busy_since
        # Or a store that is always slow would never let the deadline pass.
        began_in_time = self._busy_since < self._wait_ends
        if took > self._hang_seconds and began_in_time and self._outage_since is None:
            self._hung_seconds += took
        self._busy_since = now
        return now

    def _check_clock(self) -> None:
        """Notice a step of the clock. Sleep looks the same, because it stops the monotonic one."""
        if self._monotonic is None:
            return
        offset = self._clock() - self._monotonic()
        jump = offset - self._clock_offset
        self._clock_offset = offset
        if abs(jump) <= JUMP_SECONDS:
            return
        self.was_absent = True
        self._busy_since += jump
        self._next_due += jump
        if self._outage_since is not None:
            self._outage_since += jump

    def _check_punctuality(self) -> None:
        now = self._clock()
        has_overslept = now >= self._wait_ends and now > self._next_due + FROZEN_SECONDS
        self._next_due = inf
        # Only once, because an overloaded operator is late for every deadline.
        if has_overslept and self._monotonic is not None and not self._was_frozen:
            self._was_frozen = True
            self.was_absent = True

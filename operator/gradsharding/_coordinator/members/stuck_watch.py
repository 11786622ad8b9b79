"""Find the members' multipart uploads that are stuck, once half of their round's time has passed.

An invited site cannot start another upload, so ``receipts`` issues one. A single PUT may be too
large, and a site tries it only if it has no parts or can rule out an outage.
"""

from collections.abc import Callable
from math import inf

from gradsharding._shared.store import Bucket
from gradsharding._shared.store.stuck_uploads import PATIENCE_SECONDS, is_stuck
from gradsharding.api.pointer import Pointer, SeriesState

_PAUSE_SECONDS = 240.0
"""Between the tests of a healthy upload. Somewhat less than the longest time between passes."""


class StuckWatch:
    """Tests the uploads of one series. Threads may handle different members at the same time."""

    def __init__(
        self, updates: Bucket, clock: Callable[[], float], monotonic: Callable[[], float]
    ) -> None:
        self._updates = updates
        self._clock = clock
        self._monotonic = monotonic
        self._first_seen = (-1, inf, inf)
        """The number of the open round, and the time and its deadline when it was first seen."""
        self._due: dict[str, float] = {}
        self.suspects: dict[str, str] = {}
        """Each member's upload, if it was stuck in the last test."""
        self.given_up: set[str] = set()

    def is_overdue(self, pointer: Pointer) -> bool:
        """Return whether the round has waited long enough to test a member's upload."""
        if pointer.state is not SeriesState.COLLECTING or pointer.deadline is None:
            return False
        now = self._clock()
        if self._first_seen[0] != pointer.round:
            self._first_seen = (pointer.round, now, pointer.deadline)
            self.suspects.clear()
        _, seen, deadline = self._first_seen
        return now >= (seen + deadline) / 2  # the round may fail at the deadline itself

    def confirms(self, member: str, key: str, upload: str) -> bool:
        """Test an upload if that is due, and give it up if it was stuck in the last test too."""
        if self._monotonic() < self._due.get(member, -inf):
            return False
        was_stuck = self.suspects.pop(member, None) == upload
        if not is_stuck(self._updates, key, upload):
            self._due[member] = self._monotonic() + _PAUSE_SECONDS
            return False
        self._due[member] = self._monotonic() + PATIENCE_SECONDS
        self.suspects[member] = upload
        if was_stuck:
            self.given_up.add(upload)
        return was_stuck

"""Find the updates that would still count as late ones, had the series not gone back.

A site with late updates does not train again until its last update is used or has expired. Sites of
earlier releases know nothing of restarts, so they would sit out ``maxStaleness`` rounds, which may
need them. They do stop waiting for an update that the pointer lists as unusable. Such an update can
arrive long after the restart, so the prefixes are listed again until they are out of reach.
"""

from collections.abc import Callable

from gradsharding.api.series import SeriesSpec
from gradsharding.formats.names import member_of
from gradsharding.store import Bucket

POLL_SECONDS = 5.0

_MAX_LISTED = 50_000


def obsolete_rounds(series: SeriesSpec, number: int) -> list[int]:
    """List the rounds whose late updates a restart keeps out of a round."""
    counted = series.earlier_rounds(number)
    return [earlier for earlier in series.rounds_in_reach(number) if earlier not in counted]


class ObsoleteUpdates:
    """Lists the updates from before a restart. Makes no request for other rounds. Not thread-safe."""

    def __init__(self, updates: Bucket, monotonic: Callable[[], float]) -> None:
        self._updates = updates
        self._monotonic = monotonic
        self._rounds: list[int] = []
        self._etags: tuple[str, ...] = ()
        self._due = 0.0

    def etags(self, series: SeriesSpec, number: int) -> tuple[str, ...]:
        """Return the ETags that a restart keeps out of a round. Raises StoreError."""
        rounds = obsolete_rounds(series, number)
        if rounds != self._rounds or self._monotonic() >= self._due:
            self._etags = self._list(series, rounds)
            self._rounds = rounds
            self._due = self._monotonic() + POLL_SECONDS
        return self._etags

    def _list(self, series: SeriesSpec, rounds: list[int]) -> tuple[str, ...]:
        members = {member.name for member in series.members or ()}
        etags = set()
        for number in rounds:
            _, prefix = series.updates_location(number)
            for info in self._updates.list(prefix, _MAX_LISTED):
                if member_of(info.key, prefix) in members:
                    etags.add(info.etag)
        return tuple(sorted(etags))

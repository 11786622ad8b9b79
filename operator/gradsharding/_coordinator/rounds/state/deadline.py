"""The collection deadline of a round, which a round of a series stores to survive restarts.

The record holds the start and the extension, not the resulting time, so that a changed
``deadlineSeconds`` applies after a restart. It is in the round store, which is cleared when the
round ends, so a retried round starts without one.
"""

from dataclasses import asdict, dataclass, replace

from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.rounds.state.round_store import Listing
from gradsharding._shared.documents.shapes import DocumentError, count, load, record, scalar
from gradsharding._shared.store import Bucket
from gradsharding.api.sections import collection_deadline
from gradsharding_reducer.task import canonical_json

VERSION = 1

_MAX_SECONDS = 2**35
"""Keeps the deadline of a damaged record within the dates that can be shown."""

_SECONDS = scalar(
    "a number of seconds", lambda value: type(value) in (int, float) and 0 <= value < _MAX_SECONDS
)
_SHAPE = record(
    {"version": count, "started": _SECONDS, "outage_seconds": _SECONDS},
    {"renewals": count, "limited_renewals": count},
)


@dataclass(frozen=True, slots=True)
class CollectionTime:
    """When a round began collecting, in Unix seconds, and how long the store was down since."""

    started: float
    outage_seconds: float = 0.0
    renewals: int = 0
    """The number of deadlines that silent members have made the round miss."""
    limited_renewals: int = 0
    """The number of those that it has missed although ``minCount`` sites had responded."""

    def deadline(self, seconds: float) -> float:
        """Return the Unix time at which a round with this ``deadlineSeconds`` stops waiting."""
        return collection_deadline(self.started, seconds, self.outage_seconds)


def read_collection_time(output: Bucket, keys: Keys) -> CollectionTime | None:
    """Return a round's record, or None if it is missing or damaged. Raises StoreError."""
    try:
        document = load(output.get(keys.deadline) or b"", _SHAPE)
    except DocumentError:
        return None
    if document["version"] != VERSION:
        return None
    return CollectionTime(
        document["started"],
        document["outage_seconds"],
        document.get("renewals", 0),
        document.get("limited_renewals", 0),
    )


class Deadline:
    """One process's view of a round's deadline. Methods with a listing may raise StoreError."""

    def __init__(self, output: Bucket, keys: Keys, seconds: float, started: float) -> None:
        self._output = output
        self._keys = keys
        self._seconds = seconds
        self._time = CollectionTime(started)
        self._stored: CollectionTime | None = None

    @property
    def until(self) -> float:
        """The deadline, in Unix seconds."""
        return self._time.deadline(self._seconds)

    @property
    def started(self) -> float:
        """The Unix time at which the round last got its full time."""
        return self._time.started

    @property
    def renewals(self) -> int:
        """The number of calls of ``renew``, including those of earlier processes."""
        return self._time.renewals

    @property
    def limited_renewals(self) -> int:
        """The number of those calls with ``is_limited``."""
        return self._time.limited_renewals

    def restart(self, started: float) -> None:
        """Give the round its full time again."""
        self._time = replace(self._time, started=started, outage_seconds=0.0)

    def renew(self, started: float, *, is_limited: bool) -> None:
        """Give the round its full time again, because its members are silent."""
        limited_renewals = self.limited_renewals + int(is_limited)
        self._time = CollectionTime(started, 0.0, self.renewals + 1, limited_renewals)

    def extend(self, seconds: float) -> None:
        """Add a time in which no site could upload."""
        self._time = replace(self._time, outage_seconds=self._time.outage_seconds + seconds)

    def extend_up_to(self, seconds: float, limit: float) -> None:
        """Add as much of ``seconds`` as keeps the sum of the extensions within ``limit``."""
        left = max(0.0, limit - self._time.outage_seconds)
        self.extend(min(seconds, left))

    def load(self, listing: Listing) -> None:
        """Adopt the deadline that an earlier process has stored, if any."""
        if self._stored is None and self._keys.deadline in listing.objects:
            self._stored = read_collection_time(self._output, self._keys)
            self._time = self._stored or self._time

    def save(self) -> None:
        """Store the deadline if it has changed. Raises StoreError."""
        if self._time != self._stored:
            document = {"version": VERSION, **asdict(self._time)}
            for name in ("renewals", "limited_renewals"):
                if not document[name]:
                    del document[name]
            self._output.put(self._keys.deadline, canonical_json(document))
            self._stored = self._time

    def discard(self, listing: Listing) -> None:
        """Delete the record of a suspended round, whose deadline begins again when it resumes."""
        if self._keys.deadline in listing.objects:
            self._output.delete([self._keys.deadline])
        self._stored = None

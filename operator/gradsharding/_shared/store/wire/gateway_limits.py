"""Recognize and remember the limits that a gateway puts on requests. No I/O."""

from dataclasses import dataclass

from gradsharding._shared.store.wire.response import Response
from gradsharding.errors import StoreUnreachable

_BREAK_STATUSES = frozenset({408, 499, 500, 502, 504, 524})

METHOD_STATUSES = frozenset({403, 404, 405, 501})
"""A gateway's statuses for a method that it does not allow, or has no route for."""

_SHORTEST_LIMIT_SECONDS = 1.0
_TOLERANCE = 0.1
_TOLERANCE_SECONDS = 0.6
"""A sender may notice a break only when the gateway closes the connection, a moment later."""

_FIRST_LIFETIME = 4
_LONGEST_LIFETIME = 64
"""Counted in uploads, because a lifetime in seconds could end between any two long rounds."""


class TimeLimitExceeded(StoreUnreachable):
    """Two attempts of a request broke at the same age, although the store is reachable.

    That is only a hint of a time limit: two chance failures after the last byte look the same.
    """


class PostIntercepted(StoreUnreachable):
    """A gateway has rejected a POST. That is an outage unless other methods reach the store."""


@dataclass(slots=True)
class UploadLimits:
    """The limits that earlier uploads have met, so that later ones need not meet them again.

    A limit that has forced smaller parts is kept. Finding it again would restart an upload, after
    several times a gateway's time limit, and could cost the round. The others expire, because they
    may be mistaken or lifted, and last longer each time.

    Attributes:
        part_bytes: The largest part to send, or None if no request was too large or too slow.
        is_serial: Whether to send one part at a time, which then has the whole link.
        stays_serial: Whether a time limit has forced the smaller parts. They may fit into that time
            only one by one, so ``is_serial`` does not expire.
        blocks_post: Whether the gateway rejects POST, without which there is no multipart upload.
        lost_seconds: The time that it took to find the limits that expire.
        relearning_seconds: The time that the next upload may lose, because they have just expired.
    """

    part_bytes: int | None = None
    is_serial: bool = False
    stays_serial: bool = False
    blocks_post: bool = False
    lost_seconds: float = 0.0
    relearning_seconds: float = 0.0
    _uploads: int = 0
    _lifetime: int = _FIRST_LIFETIME

    @property
    def are_known(self) -> bool:
        """Whether any limit applies to the next upload."""
        return self.part_bytes is not None or self.is_serial or self.blocks_post

    @property
    def _can_expire(self) -> bool:
        return self.blocks_post or (self.is_serial and not self.stays_serial)

    def record_upload(self, lost_seconds: float) -> None:
        """Count a finished upload that spent this long on finding limits, and let them expire."""
        self.relearning_seconds = 0.0
        if not self._can_expire:
            return
        self.lost_seconds += lost_seconds
        self._uploads += 1
        if self._uploads >= self._lifetime:
            self._expire()

    def _expire(self) -> None:
        self.is_serial = self.stays_serial
        self.blocks_post = False
        self.relearning_seconds = self.lost_seconds
        self.lost_seconds = 0.0
        self._uploads = 0
        self._lifetime = min(2 * self._lifetime, _LONGEST_LIFETIME)


class Breaks:
    """The ages at which the attempts of one request broke.

    Parallel requests are not compared, because one outage breaks them all at the same age.
    """

    def __init__(self) -> None:
        self._ages: list[float] = []

    def add(self, age: float) -> bool:
        """Record a break, and return whether an earlier one came at about the same age."""
        if age < _SHORTEST_LIMIT_SECONDS:
            return False
        tolerance = max(age * _TOLERANCE, _TOLERANCE_SECONDS)
        recurs = any(abs(age - earlier) <= tolerance for earlier in self._ages)
        self._ages.append(age)
        return recurs


def is_break(response: Response) -> bool:
    """Check whether a gateway, and not the store, may have ended a request with this response."""
    return response.status in _BREAK_STATUSES and not response.code


def time_limit_error(origin: str, seconds: float) -> TimeLimitExceeded:
    """Build the error for uploads that break at the same age."""
    return TimeLimitExceeded(
        f"A request to {origin} broke twice after {seconds:.0f} s. The store or its gateway may be "
        "overloaded, or have a time limit on requests, such as Traefik's readTimeout."
    )

"""Exceptions of a client that takes part in a series."""

from collections.abc import Sequence

from gradsharding.errors import ResourceError, UpdateError


class TooLate(UpdateError):
    """The round no longer accepts updates. Call ``wait`` for the next one."""


class RosterChanged(ResourceError):
    """The roster of a series with secure aggregation is not the one that the site has pinned.

    Args:
        message: Description of the error.
        fingerprint: The fingerprint of the series' roster. Compare it with the other members before
            pinning it, since it comes from the bucket.
        changes: The differences from the last roster that the site accepted, if there is one.
    """

    def __init__(self, message: str, fingerprint: str, changes: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.fingerprint = fingerprint
        self.changes = tuple(changes)


class IdentityRequired(ResourceError):
    """A client without an identity was asked to take part in a series with secure aggregation.

    ``message`` replaces the usual one, if the site's own record of a pin is the cause.
    """

    def __init__(self, series: str, message: str | None = None) -> None:
        super().__init__(
            message
            or f"the series {series!r} uses secure aggregation and takes no plain update: use "
            "gradsharding join with --identity and --roster, or Federation with identity and roster"
        )

"""Limit how many secure rounds in a row a site leaves because its update has an invalid value."""

_LIMIT = 3
"""Each secure round that a site leaves on a NaN tells the coordinator one bit about its data."""


class DivergedRounds:
    """Counts the rounds in which training diverged.

    Only an upload resets the count. Otherwise a coordinator could evade the limit by abandoning a
    round now and then.
    """

    def __init__(self) -> None:
        self._count = 0

    def record_upload(self) -> None:
        """Start counting again."""
        self._count = 0

    def record_divergence(self) -> str | None:
        """Count a round. At the limit, return the message with which the site must stop."""
        self._count += 1
        if self._count < _LIMIT:
            return None
        return (
            f"the update had a NaN or a value out of range in {self._count} rounds "
            "in a row. The coordinator sees each dropout, and crafted models could use that "
            "to probe this site's data: find the cause before joining again"
        )

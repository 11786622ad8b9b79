"""Decide whether an object must be read again, because its watch may lag behind.

After an outage of the API server, requests can work long before the watch does. A watch that has
to begin with a new list never reports the deletions that it has missed.
"""

from collections.abc import Callable

from gradsharding.kube.runtime.availability import Availability


class WatchCheck:
    """Tracks whether the watch can be trusted about one object."""

    def __init__(self, availability: Availability, monotonic: Callable[[], float]) -> None:
        self._availability = availability
        self._monotonic = monotonic
        self._confirmed_at = monotonic()

    @property
    def is_due(self) -> bool:
        """Whether to read the object before acting on it.

        Only a read after the watches have recovered settles it, because an edit may follow any
        earlier one. An object that was idle until then still needs that read.
        """
        return self._confirmed_at < self._availability.watches_current_at

    def confirm(self) -> None:
        """Record that a read has found no change that the watch has missed."""
        self._confirmed_at = self._monotonic()

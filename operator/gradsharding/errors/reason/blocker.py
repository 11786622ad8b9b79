"""Why a round waits, in the form in which platforms, rounds and runners pass it on."""

from typing import NamedTuple

from gradsharding.errors.reason.catalogue import Reason

_OUTAGES = frozenset(
    {Reason.STORE_DENIED, Reason.STORE_UNREACHABLE, Reason.SECRET_UNUSABLE, Reason.ENDPOINT_REFUSED}
)


class Blocker(NamedTuple):
    """The reason for a wait, and a message that tells the user how to end it.

    A wait that needs no action has no blocker. This is a tuple, so that a platform can report it
    as its ``trouble``.
    """

    reason: Reason
    message: str

    @property
    def pauses_deadline(self) -> bool:
        """Whether the sites may be unable to deliver, so that the wait must take none of their time.

        It follows from the reason, which is all that a restarted operator finds in a status.
        """
        return self.reason in _OUTAGES

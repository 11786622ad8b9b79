"""Read reason codes from documents written by any release."""

from typing import NewType

from gradsharding.errors.reason.catalogue import Reason

StoredReason = NewType("StoredReason", str)
"""A stored reason code that this release does not know. It is reported unchanged."""

AnyReason = Reason | StoredReason


NO_REASON = StoredReason("")
"""The reason of a stored outcome that is not a failure."""


def read_reason(word: str) -> AnyReason:
    """Parse a reason code from a stored document.

    Args:
        word: The stored code.

    Returns:
        The matching ``Reason``, or the code itself if this release does not know it.
    """
    try:
        return Reason(word)
    except ValueError:
        return StoredReason(word)

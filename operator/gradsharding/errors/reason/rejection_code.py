"""Codes for why an update or an evaluation was left out, and the parser of their stored texts.

Plans, manifests and statuses store only a rejection's text, which is part of a plan's digest. Code
that must tell rejections apart compares their codes, and ``rejection_code`` recovers the code from
a stored text. Releases have stored the texts below, so they must never be reworded.
"""

from enum import Enum, auto

NOT_A_MEMBER = "is not in spec.members"
"""Follows the name under which the update was uploaded."""

NO_ROOM = "the round's updates have too many tensors in distinct layouts to accept another layout"
OVERWRITTEN = "was overwritten during the round"
OTHER_MODEL = "it describes another model"
CHANGED_WHILE_READ = "it changed or was deleted while it was being read"
OUTVOTED = "it has the model's own tensors and needs no change, but most updates have others"
SAT_OUT = "its site sat the round out"

BY_VALUES = "its values are "
"""Begins each verdict on an update's sampled values."""

_REPLACE_FLAG = "--replace"
REPLACE_ADVICE = (
    f"A corrected update under the same key counts until the deadline (upload {_REPLACE_FLAG})"
)
"""Ends the first rejection in a round's status, if its site can still correct the update."""


class RejectionCode(Enum):
    """The kind of a rejection. A cause has its own code only if the product acts on it."""

    NOT_A_MEMBER = auto()
    """The key belongs to no member, so the round does not wait for a correction."""
    NO_ROOM = auto()
    """The round holds too many layouts. The same update may fit at the next listing."""
    CHANGED_WHILE_READ = auto()
    """The update was being replaced or deleted, so this holds for one listing only."""
    OVERWRITTEN = auto()
    """The update was replaced after planning. Its replacement is not at fault."""
    OTHER_MODEL = auto()
    """An earlier run of the round left this evaluation behind, so its site may still report."""
    OUTVOTED = auto()
    """The update fits the model, and lost the vote on the layout. The other sites are at fault."""
    SAT_OUT = auto()
    """The object is a site's notice that it sends no update. Nothing is at fault."""
    BY_VALUES = auto()
    """The update's sampled values stand out among those so far. Further updates may change that."""
    REPLACEABLE = auto()
    """A round's status says that the update is complete, and that its site should replace it."""
    OTHER = auto()
    """Any other cause, including those that a later release adds."""


_CODES = {
    NO_ROOM: RejectionCode.NO_ROOM,
    CHANGED_WHILE_READ: RejectionCode.CHANGED_WHILE_READ,
    OVERWRITTEN: RejectionCode.OVERWRITTEN,
    OTHER_MODEL: RejectionCode.OTHER_MODEL,
    SAT_OUT: RejectionCode.SAT_OUT,
}


def rejection_code(text: str) -> RejectionCode:
    """Return the code of a rejection that any release stored. No other code matches on the text."""
    if text.endswith(NOT_A_MEMBER):
        return RejectionCode.NOT_A_MEMBER
    if OUTVOTED in text:
        return RejectionCode.OUTVOTED
    if _REPLACE_FLAG in text:
        return RejectionCode.REPLACEABLE
    if text.startswith(BY_VALUES):
        return RejectionCode.BY_VALUES
    return _CODES.get(text, RejectionCode.OTHER)

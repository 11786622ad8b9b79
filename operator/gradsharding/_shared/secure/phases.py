"""The phases of a secure round, and the keys and size limits of their objects."""

from enum import StrEnum

from gradsharding._shared.update_key import update_key
from gradsharding.errors import GradsShardingError

FOLDER = ".secure/"
"""Under a round's updates prefix. It is outside ``.round/``, which cleanup empties."""

MESSAGE_LIMIT = 32 * 1024
"""The most bytes in a site's message. The largest, the shares for 100 members, has under half."""

PUBLISHED_LIMIT = 4 * 1024 * 1024
"""The most bytes in a published object: 100 messages, with names and ETags."""


class ProtocolError(GradsShardingError):
    """A message or a published object violates the protocol. The text never holds a secret."""


class LeftOut(ProtocolError):
    """A phase closed without this site, which is a dropout for the rest of the round."""


class Phase(StrEnum):
    """The phases, in order."""

    KEYS = "Keys"
    SHARES = "Shares"
    UPDATE = "Update"
    CONFIRM = "Confirm"
    REVEAL = "Reveal"


def message_key(prefix: str, phase: Phase, member: str) -> str:
    """Return the key that a member writes in a phase, under the round's updates prefix."""
    if phase is Phase.UPDATE:
        return update_key(prefix, member)
    return f"{prefix}{FOLDER}{phase.lower()}/{member}.json"


def notice_key(prefix: str, member: str) -> str:
    """Return the key of the notice with which a member drops out, in whichever phase."""
    return f"{prefix}{FOLDER}notices/{member}.json"


def published_key(prefix: str, phase: Phase) -> str:
    """Return the key that the coordinator writes to close a phase."""
    return f"{prefix}{FOLDER}{phase.lower()}.json"

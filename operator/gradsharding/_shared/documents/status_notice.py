"""The notice in which an invited site tells the coordinator why a round has no update from it yet.

It only informs: no decision of a round depends on it. Each state has its own size, so a listing of
the updates shows it. Nobody reads the content, and an object of any other size says nothing.
"""

from dataclasses import dataclass
from enum import StrEnum

from gradsharding.errors import GradsShardingError

STATUS_SUFFIX = ".status"
"""Member names have no dot, so no release takes this key for a member's update."""

OPT_OUT_VARIABLE = "GRADSHARDING_NO_STATUS"

KILLED_VARIABLE = "GRADSHARDING_WAS_KILLED"
"""A pod's launcher sets it if the site was killed in the previous pod."""


class SiteState(StrEnum):
    """What a site can report. The order decides the stored sizes, so add a state only at the end."""

    STARTED = "started"
    UPLOADING = "uploading"
    STOPPED = "stopped"
    FAILED = "failed"
    OUT_OF_MEMORY = "out of memory"
    KILLED = "killed"
    DISK_FULL = "disk full"
    INVALID_UPDATE = "invalid update"
    RESTARTED = "restarted after a kill"

    @property
    def has_ended(self) -> bool:
        """Whether the site has exited, and takes no part until somebody starts it again."""
        return self not in (SiteState.STARTED, SiteState.UPLOADING, SiteState.RESTARTED)

    @property
    def body(self) -> bytes:
        """The content of the notice. Runners use only its size; the text is for people."""
        return self.ljust(_SIZE_OF_STATE[self]).encode()


STATE_OF_SIZE = dict(enumerate(SiteState, 64))
_SIZE_OF_STATE = {state: size for size, state in STATE_OF_SIZE.items()}


class ClassifiedError(GradsShardingError):
    """An error that knows which state its site reports."""

    state = SiteState.FAILED


@dataclass(frozen=True, slots=True)
class StatusNotice:
    """What a site last reported in a round. It may have been killed or restarted since.

    Attributes:
        state: Such as `started`, `uploading` or `out of memory`.
        time: When the store received it, in RFC 3339.
    """

    state: SiteState
    time: str


def status_key(prefix: str, member: str) -> str:
    """Return the key of a member's status notice, beside its update."""
    return f"{prefix}{member}{STATUS_SUFFIX}"

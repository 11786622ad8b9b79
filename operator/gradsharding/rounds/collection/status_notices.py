"""Find the status notices in a listing, and describe them. No I/O."""

from collections.abc import Iterable, Mapping

from gradsharding.abbreviation import abbreviate
from gradsharding.documents.status_notice import STATE_OF_SIZE, SiteState, StatusNotice, status_key
from gradsharding.store import ObjectInfo

_MAX_NAMED = 5


def find_notices(
    members: Iterable[str], prefix: str, listing: Mapping[str, ObjectInfo]
) -> dict[str, StatusNotice]:
    """Return the valid notices of these members, given a round's objects by key."""
    notices = {}
    for name in members:
        info = listing.get(status_key(prefix, name))
        if info is not None and info.size in STATE_OF_SIZE:
            notices[name] = StatusNotice(STATE_OF_SIZE[info.size], info.last_modified)
    return notices


def describe_notices(notices: Mapping[str, StatusNotice]) -> str:
    """Group members by state, as ``disk full (north), started (south, west)``, with failures first."""
    groups = []
    for state in reversed(SiteState):
        if names := [name for name, notice in notices.items() if notice.state is state]:
            groups.append(f"{state} ({abbreviate(names, _MAX_NAMED)})")
    return ", ".join(groups)

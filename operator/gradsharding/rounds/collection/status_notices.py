"""Find the status notices in a listing, and describe them. No I/O."""

from collections.abc import Iterable, Mapping
from datetime import datetime

from gradsharding.abbreviation import abbreviate
from gradsharding.documents.status_notice import STATE_OF_SIZE, SiteState, StatusNotice, status_key
from gradsharding.errors import ModelWarning
from gradsharding.reason import WarningCode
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


def ended_warnings(notices: Mapping[str, StatusNotice], started: float) -> tuple[ModelWarning, ...]:
    """Warn of the sites that have reported their end, in a round that began at this Unix time."""
    ended = {
        name: notice
        for name, notice in notices.items()
        if notice.state.has_ended and not _may_be_routine(notice, started)
    }
    if not ended:
        return ()
    message = (
        f"sites have reported their exit: {describe_notices(ended)}. Their own logs have the "
        "details. The round still counts a site that is started again and delivers in time"
    )
    return (ModelWarning(WarningCode.SITE_ENDED, message),)


def _may_be_routine(notice: StatusNotice, started: float) -> bool:
    """A site that was restarted between rounds, as by an upgrade, has yet to replace its notice."""
    is_earlier = datetime.fromisoformat(notice.time).timestamp() < int(started)
    return notice.state is SiteState.STOPPED and is_earlier

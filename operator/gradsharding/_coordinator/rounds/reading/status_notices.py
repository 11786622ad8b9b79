"""Find the status notices in a listing, and describe them. No I/O."""

from collections.abc import Iterable, Mapping
from datetime import datetime
from math import inf

from gradsharding._shared.documents.status_notice import (
    STATE_OF_SIZE,
    SiteState,
    StatusNotice,
    status_key,
)
from gradsharding._shared.store import ObjectInfo
from gradsharding._shared.text import abbreviate
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

_MAX_NAMED = 5
_RETURN_SECONDS = 30
"""Enough for a running site to enter a round, and to replace its notice or deliver."""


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


def ended_warnings(
    notices: Mapping[str, StatusNotice], started: float, now: float
) -> tuple[ModelWarning, ...]:
    """Warn of the sites that have reported their end. ``started`` is the round's Unix time."""
    ended = {
        name: notice for name, notice in notices.items() if _warning_time(notice, started) <= now
    }
    if not ended:
        return ()
    message = (
        f"sites have reported their exit: {describe_notices(ended)}. Their own logs have the "
        "details. The round still counts a site that is started again and delivers in time"
    )
    return (ModelWarning(WarningCode.SITE_ENDED, message),)


def warning_delay(notices: Mapping[str, StatusNotice], started: float, now: float) -> float:
    """Return the seconds until ``ended_warnings`` names another site, or infinity."""
    times = [_warning_time(notice, started) for notice in notices.values()]
    return min((time - now for time in times if time > now), default=inf)


def _warning_time(notice: StatusNotice, started: float) -> float:
    """Allow for a routine restart, as by an upgrade, and for any restart before the round."""
    if not notice.state.has_ended:
        return inf
    sent = datetime.fromisoformat(notice.time).timestamp()
    is_earlier = sent < int(started)  # a store may keep only whole seconds
    if is_earlier or notice.state is SiteState.STOPPED:
        return max(sent, started) + _RETURN_SECONDS
    return -inf

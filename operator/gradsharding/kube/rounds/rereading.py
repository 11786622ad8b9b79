"""Read a round again after an outage: it may have been edited, deleted or replaced meanwhile."""

from collections.abc import Mapping
from typing import Any

from kubernetes.aio.client import ApiException

from gradsharding.kube.rounds.status import is_terminal
from gradsharding.kube.runtime.api import KubeApi
from gradsharding.kube.runtime.watch_check import WatchCheck


class RoundGone(Exception):
    """The round no longer exists, although another one may have its name."""


async def current_round(
    api: KubeApi, check: WatchCheck, watched: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return the version of a round to act on. Raises RoundGone. API errors propagate."""
    if not check.is_due:
        return watched
    meta = watched["metadata"]
    try:
        live = await api.round(meta["namespace"], meta["name"])
    except ApiException as error:
        if error.status != 403:
            raise
        return watched  # the Role is gone, which the round reports when it reads its Secret
    if live is None or live["metadata"]["uid"] != meta["uid"]:
        raise RoundGone
    if live["metadata"]["generation"] == meta["generation"] and not has_left(live):
        check.confirm()
    return live


def has_left(round_: Mapping[str, Any]) -> bool:
    """Whether a round is being deleted, or has ended."""
    return "deletionTimestamp" in round_["metadata"] or is_terminal(round_.get("status", {}))

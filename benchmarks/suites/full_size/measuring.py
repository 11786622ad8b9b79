"""Run one round on the cluster, and collect its time and its peaks."""

from __future__ import annotations

import json
import time
from collections import Counter
from typing import TYPE_CHECKING, Any

from suites.many_series.phases import say

from gradsharding._shared.documents.keys import MANIFEST_SUFFIX

if TYPE_CHECKING:
    from collections.abc import Callable

    from suites.many_series.release import Release

    from gradsharding._shared.store.bucket import Bucket

FUNCTION = {"memoryMiB": 128, "maxConcurrency": 4}
_POLL_SECONDS = 0.5


def measure_round(
    release: Release,
    resource: dict[str, Any],
    bucket: Bucket,
    timeout_seconds: float,
    on_poll: Callable[[], None] = lambda: None,
) -> dict[str, Any]:
    """Return the figures of a round. Exits if it fails, or if any of its processes is killed."""
    say("running the round")
    seconds = _time_round(release, resource, timeout_seconds, on_poll)
    say(f"the round took {seconds:.0f} s")
    if restarts := release.restarts():
        raise SystemExit(f"The operator restarted, so its peak is unknown: {dict(restarts)}.")
    operator = release.usage()
    spec = resource["spec"]
    manifest = json.loads(bucket.get(spec["output"]["key"] + MANIFEST_SUFFIX) or "{}")
    attempts = manifest["attempts"]
    outcomes = dict(Counter(attempt["outcome"] for attempt in attempts))
    if outcomes.keys() & {"OutOfMemory", "FunctionFailed"}:
        raise SystemExit(f"A reducer was killed or failed, so its peak is unknown: {outcomes}.")
    return {
        "updates": len(manifest["participants"]),
        "shards": len({attempt["shard"] for attempt in attempts}),
        "concurrency": spec["function"]["maxConcurrency"],
        "memory_mib": spec["function"]["memoryMiB"],
        "seconds": round(seconds, 1),
        "reducer_peak_bytes": manifest["max_reducer_rss_bytes"],
        "operator_peak_mib": round(operator.peak_mib, 1),
        "invocations": outcomes,
        "retries": release.retries().total(),
        "kernels": manifest["kernels"],
    }


def _time_round(
    release: Release, resource: dict[str, Any], timeout_seconds: float, on_poll: Callable[[], None]
) -> float:
    started = time.monotonic()
    release.create_round(resource)
    while True:
        condition = release.round_condition(resource["metadata"]["name"])
        seconds = time.monotonic() - started
        if condition.get("status") == "True":
            return seconds
        if condition.get("status") == "False" or seconds > timeout_seconds:
            raise SystemExit(f"The round has not succeeded after {seconds:.0f} s: {condition}")
        on_poll()
        time.sleep(_POLL_SECONDS)

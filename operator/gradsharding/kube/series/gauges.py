"""Export gauges for each series, documented in docs/reference/metrics.md.

They are computed from the objects that the watch delivers. They therefore cost no request, and a
restarted operator has them as soon as it has listed the series, even if their store is down.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from prometheus_client import CollectorRegistry
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from gradsharding.api.series import FAIL
from gradsharding.errors.reason import Reason
from gradsharding.kube.rounds.status import find_condition, parse_time

_LABELS = ("series_namespace", "series")
"""Not ``namespace``, which Prometheus sets to the namespace of the operator's pod."""

_ROUND = "gradsharding_series_round"
_MISSING = "gradsharding_series_members_missing"
_EXPIRED = "gradsharding_series_members_expired"
_SILENT = "gradsharding_series_blocked_by_silence"
_LAST_MODEL = "gradsharding_series_last_model_timestamp_seconds"
_WAITING_SINCE = "gradsharding_series_waiting_since_timestamp_seconds"

_HELP = {
    _ROUND: "Number of the current or most recent round.",
    _MISSING: "Members that the series is waiting for.",
    _EXPIRED: "Members whose access has expired.",
    _SILENT: "1 while silent sites keep a round waiting past its deadline, otherwise 0.",
    _LAST_MODEL: "Unix time at which the operator first saw the latest model.",
    _WAITING_SINCE: "Unix time since which the series has been waiting for its next model.",
}

_PROGRESSING = (Reason.COLLECTING, Reason.AGGREGATING, Reason.EVALUATING, Reason.SUSPENDED)


class SeriesGauges(Collector):
    """The gauges of all watched series. Use it from the event loop that serves ``registry``."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._series: dict[str, tuple[tuple[str, str], dict[str, float]]] = {}
        """The labels and values of each series, by UID."""
        registry.register(self)

    def note(self, body: Mapping[str, Any]) -> None:
        """Take the values of an added or changed series."""
        meta = body["metadata"]
        labels = (meta["namespace"], meta["name"])
        self._series[meta["uid"]] = (labels, _values(body))

    def forget(self, uid: str) -> None:
        """Remove the gauges of a deleted series."""
        self._series.pop(uid, None)

    def clear(self) -> None:
        """Remove all gauges when the watch ends. The next one does not report past deletions."""
        self._series.clear()

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the gauges for a scrape."""
        # A recreated series may arrive before its predecessor's deletion. The newer one wins.
        by_labels = dict(self._series.values())
        for name, description in _HELP.items():
            family = GaugeMetricFamily(name, description, labels=_LABELS)
            for labels, values in by_labels.items():
                if name in values:
                    family.add_metric(labels, values[name])
            yield family


def blocking_reason_of(body: Mapping[str, Any]) -> str | None:
    """Return why a series cannot proceed, or None if it can, is suspended or has ended."""
    result = find_condition(body.get("status", {}), "Succeeded")
    if result.get("status") != "Unknown" or body["spec"].get("suspend"):
        return None
    return None if result["reason"] in _PROGRESSING else str(result["reason"])


def _values(body: Mapping[str, Any]) -> dict[str, float]:
    status = body.get("status", {})
    values: dict[str, float] = {}
    if "round" in status:
        values[_ROUND] = status["round"]
    if "members" in body["spec"]:
        values[_MISSING] = len(status.get("awaited", ()))
        values[_EXPIRED] = len(status.get("expired", ()))
    if body["spec"].get("onSilentMembers") != FAIL:
        reason = find_condition(status, "Succeeded").get("reason")
        values[_SILENT] = float(reason == Reason.MEMBERS_SILENT)
    if "lastModelTime" in status:
        values[_LAST_MODEL] = parse_time(status["lastModelTime"])
    since = _waiting_since(body)
    if since is not None:
        values[_WAITING_SINCE] = since
    return values


def _waiting_since(body: Mapping[str, Any]) -> float | None:
    """Return since when a model is due, or None if the series is suspended or has finished."""
    status = body.get("status", {})
    succeeded = find_condition(status, "Succeeded")
    if body["spec"].get("suspend") or succeeded.get("status") == "True":
        return None
    times = [body["metadata"]["creationTimestamp"]]
    if "lastModelTime" in status:
        times.append(status["lastModelTime"])
    if resumed := find_condition(status, "Suspended"):
        times.append(resumed["lastTransitionTime"])
    # A series that is extended or retried starts afresh, but failing must not resolve its alert.
    if succeeded.get("status") == "Unknown":
        times.append(succeeded["lastTransitionTime"])
    return max(map(parse_time, times))

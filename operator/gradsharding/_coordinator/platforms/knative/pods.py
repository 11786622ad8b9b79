"""Interpret the status of function pods, given as the official client's V1Pod. No I/O."""

import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any

PULL_FAILED = {"ErrImagePull", "ImagePullBackOff"}
STUCK = {
    *PULL_FAILED, "ErrImageNeverPull", "InvalidImageName", "ImageInspectError",
    "CreateContainerConfigError", "CreateContainerError", "RunContainerError",
}  # fmt: skip

NODE_DISK_FULL = re.compile(r"low on resource: (ephemeral-storage|inodes)|DiskPressure")
"""Matches the kubelet's messages when it evicts or rejects a pod because of the node's disk."""

_SIGKILL_STATUS = 137

_OVER_DISK_LIMIT = re.compile(r"ephemeral|EmptyDir")

_RECENT = timedelta(minutes=10)
"""A node stays tainted for five minutes after its disk has space again, by default."""


def killed_for_memory(pod: Any) -> tuple[str, int] | None:
    """Return the pod UID and restart count that identify an out-of-memory kill of the reducer.

    The kill appears in ``state`` until the container restarts and in ``lastState`` afterwards. It
    stays in ``state`` if the pod is being deleted.
    """
    for status in pod.status.container_statuses or ():
        if status.name != "reducer":
            continue
        for state in (status.state, status.last_state):
            ended = state.terminated if state else None
            if ended is not None and _lacked_memory(pod, ended):
                return pod.metadata.uid, status.restart_count + (state is status.state)
    return None


def _lacked_memory(pod: Any, ended: Any) -> bool:
    """With the systemd cgroup driver, containerd can report such a kill as a plain SIGKILL.

    A reducer has no liveness probe, so the kubelet kills it only to delete or evict its pod.
    """
    if ended.reason == "OOMKilled":
        return True
    is_leaving = pod.metadata.deletion_timestamp or pod.status.reason or _is_disrupted(pod)
    return ended.reason == "Error" and ended.exit_code == _SIGKILL_STATUS and not is_leaving


def _is_disrupted(pod: Any) -> bool:
    """https://kubernetes.io/docs/concepts/workloads/pods/disruptions/#pod-disruption-conditions"""
    return any(
        condition.type == "DisruptionTarget" and condition.status == "True"
        for condition in pod.status.conditions or ()
    )


def has_ended(pod: Any) -> bool:
    """Whether the pod will never run again. An evicted one stays listed until its Service goes."""
    return pod.status.phase in ("Failed", "Succeeded")


def recently_ended(pods: Iterable[Any], now: datetime) -> list[Any]:
    """Return the pods that ended recently enough to explain a current problem, newest first."""
    recent = [pod for pod in pods if has_ended(pod) and now - _last_change(pod) < _RECENT]
    return sorted(recent, key=_last_change, reverse=True)


def _last_change(pod: Any) -> datetime:
    """A pod that the kubelet has rejected may have no conditions."""
    times = [condition.last_transition_time for condition in pod.status.conditions or ()]
    times.append(pod.metadata.creation_timestamp)
    return max(filter(None, times), default=datetime.min.replace(tzinfo=UTC))


def why_ended(pods: Iterable[Any]) -> str:
    """Quote the kubelet on the first pod that it rejected or evicted, or return an empty string."""
    for pod in pods:
        if reason := pod.status.reason:
            message = pod.status.message or "no details"
            return f"a function pod ended on node {node_of(pod)}, {reason}: {message}"[:500]
    return ""


def evicted_for_disk(pod: Any) -> bool:
    """Whether the kubelet has evicted the pod for its own use of the disk, or for the node's."""
    return evicted_from_full_node(pod) or _OVER_DISK_LIMIT.search(_eviction(pod)) is not None


def evicted_from_full_node(pod: Any) -> bool:
    """Whether the kubelet has evicted the pod, as it does before a node's disk is quite full."""
    return NODE_DISK_FULL.search(_eviction(pod)) is not None


def _eviction(pod: Any) -> str:
    return str(pod.status.message or "") if pod.status.reason == "Evicted" else ""


def ready(pods: Iterable[Any]) -> int:
    """Count the ready pods."""
    return sum(
        any(
            condition.type == "Ready" and condition.status == "True"
            for condition in pod.status.conditions or ()
        )
        for pod in pods
    )


def node_of(pod: Any) -> str:
    """Return the name of the pod's node, or an empty string if it is not scheduled."""
    return str(pod.spec.node_name or "") if pod.spec else ""


def is_lost(pod: Any) -> bool:
    """Whether the pod was ready until its node became NotReady.

    The node controller then clears only Ready. A kubelet changes Ready and ContainersReady
    together, unless the pod has readiness gates.
    """
    if not node_of(pod) or pod.spec.readiness_gates:
        return False
    statuses = {condition.type: condition.status for condition in pod.status.conditions or ()}
    return statuses.get("Ready") == "False" and statuses.get("ContainersReady") == "True"


def is_acknowledged(pod: Any) -> bool:
    """Whether a node has reported on the pod."""
    return bool(pod.status.start_time or _containers(pod))


def awaits_kubelet(pod: Any) -> bool:
    """Whether the pod is scheduled, but its node has never reported on it."""
    return bool(node_of(pod)) and not is_acknowledged(pod) and not pod.metadata.deletion_timestamp


def cannot_pull(pod: Any) -> bool:
    """Whether the kubelet is backing off from pulling one of the pod's images."""
    return any(_waiting_reason(status) in PULL_FAILED for status in _containers(pod))


def progress(pod: Any) -> str:
    """Describe a pod that is starting."""
    reasons = filter(None, map(_waiting_reason, _containers(pod)))
    return next(reasons, f"a pod is {pod.status.phase or 'Pending'} but not ready")


def why_not_running(pods: Iterable[Any]) -> str:
    """Return the first reason why a pod is not running, or an empty string."""
    for pod in pods:
        if pod.metadata.deletion_timestamp:
            continue
        for condition in pod.status.conditions or ():
            if condition.type == "PodScheduled" and condition.status == "False":
                reason = f", {condition.reason}" if condition.reason else ""
                return f"function pods cannot be scheduled{reason}: {condition.message}"[:500]
        for status in _containers(pod):
            if why := _why_crashing(pod, status):
                return why[:500]
            if (reason := _waiting_reason(status)) in STUCK:
                detail = status.state.waiting.message or status.image
                return f"function pods cannot start, {reason}: {detail}"[:500]
    return ""


def _containers(pod: Any) -> list[Any]:
    """Return the container statuses, including those that an admission webhook injected."""
    return [*(pod.status.init_container_statuses or ()), *(pod.status.container_statuses or ())]


def _waiting_reason(status: Any) -> str:
    waiting = status.state.waiting if status.state else None
    return str(waiting.reason or "") if waiting else ""


def _why_crashing(pod: Any, status: Any) -> str:
    """Describe a container that has failed repeatedly and is waiting for its next restart."""
    reason = _waiting_reason(status)
    ended = status.state.terminated if status.state else None
    if reason == "CrashLoopBackOff":
        ended = status.last_state.terminated if status.last_state else None
    elif not (ended and ended.exit_code and status.restart_count):
        return ""
    if ended is None or ended.reason == "OOMKilled":  # reported by its invocation
        return ""
    if status.name == "reducer" and _lacked_memory(pod, ended):
        return ""
    hint = f"check their logs and that {status.image} matches the node architecture"
    # The message is the end of the container's log, so its last lines name the error.
    return (
        f"function pods crash at startup with exit code {ended.exit_code}, "
        f"{reason or ended.reason}: {(ended.message or '')[-350:] or hint}"
    )

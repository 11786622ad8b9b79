"""Pods in the states that a function's monitor sees."""

from datetime import UTC, datetime, timedelta

from kubernetes.aio.client import (
    V1ContainerState,
    V1ContainerStateRunning,
    V1ContainerStateTerminated,
    V1ContainerStateWaiting,
    V1ContainerStatus,
    V1ObjectMeta,
    V1Pod,
    V1PodCondition,
    V1PodSpec,
    V1PodStatus,
)

RUNNING = V1ContainerState(running=V1ContainerStateRunning())


def ended(reason, status=137):
    return V1ContainerState(terminated=V1ContainerStateTerminated(exit_code=status, reason=reason))


def waiting(reason, message=None):
    return V1ContainerState(waiting=V1ContainerStateWaiting(reason=reason, message=message))


def pod(state=RUNNING, last=None, restarts=0, name="reducer", conditions=None, deleted=None):
    status = V1ContainerStatus(
        name=name,
        state=state,
        last_state=last,
        restart_count=restarts,
        image="image",
        image_id="",
        ready=False,
    )
    meta = V1ObjectMeta(name="p", uid="uid", deletion_timestamp=deleted)
    return V1Pod(
        metadata=meta, status=V1PodStatus(container_statuses=[status], conditions=conditions)
    )


def evicted(message, node="node-1", minutes_ago=0):
    """An evicted pod, whose container the kubelet reports as killed after a restart."""
    found = pod(ended("ContainerStatusUnknown"), restarts=1)
    found.spec = V1PodSpec(containers=[], node_name=node)
    found.status.phase = "Failed"
    found.status.reason = "Evicted"
    found.status.message = message
    evicted_at = datetime.now(UTC) - timedelta(minutes=minutes_ago)
    found.metadata.creation_timestamp = evicted_at - timedelta(days=1)
    found.status.conditions = [
        V1PodCondition(type="Ready", status="False", last_transition_time=evicted_at)
    ]
    return found


def rejected(reason, message):
    """A pod that the kubelet has just refused to admit."""
    return V1Pod(
        metadata=V1ObjectMeta(name="p", creation_timestamp=datetime.now(UTC)),
        spec=V1PodSpec(containers=[], node_name="node-1"),
        status=V1PodStatus(phase="Failed", reason=reason, message=message),
    )


NO_ROOM = [
    V1PodCondition(type="PodScheduled", status="False", message="0/1 nodes: Insufficient memory")
]

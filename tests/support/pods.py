"""Pods in the states that a function's monitor sees."""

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


def ended(reason):
    return V1ContainerState(terminated=V1ContainerStateTerminated(exit_code=137, reason=reason))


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


def evicted(message, node="node-1"):
    """An evicted pod, whose container the kubelet reports as killed after a restart."""
    found = pod(ended("ContainerStatusUnknown"), restarts=1)
    found.spec = V1PodSpec(containers=[], node_name=node)
    found.status.phase = "Failed"
    found.status.reason = "Evicted"
    found.status.message = message
    return found


NO_ROOM = [
    V1PodCondition(type="PodScheduled", status="False", message="0/1 nodes: Insufficient memory")
]

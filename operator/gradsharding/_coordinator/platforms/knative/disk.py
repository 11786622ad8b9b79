"""The volume for a function's temporary files, and the remedies if it is unavailable. No I/O."""

import re
from collections.abc import Iterable
from typing import Any

from gradsharding._coordinator.platforms.base import FunctionSpec
from gradsharding._coordinator.platforms.disk_advice import disk_need, or_more_memory
from gradsharding._coordinator.platforms.knative.pods import (
    NODE_DISK_FULL,
    evicted_from_full_node,
    node_of,
)

FOLDER = "/scratch"
"""Knative reserves some paths for itself, which in older releases include /tmp."""

FULL_DISK_REMEDY = "free disk space on the nodes, lower spec.function.maxConcurrency"

_VOLUME = "scratch"

_LOG_MIB = 128
"""The kubelet counts both containers' logs as ephemeral storage, and keeps 50 MiB of each."""

_ABOUT_VOLUMES = re.compile(r"empty-?dir|volume", re.IGNORECASE)
_ABOUT_STORAGE = re.compile(r"ephemeral[- ]storage", re.IGNORECASE)

POLICY_DENIAL = re.compile(r"denied (the )?request")
"""Matches the API server's messages for a denial by an admission webhook or policy."""

_SIDECAR = "queue-proxy"

_NAMED_TAINT = re.compile(r"untolerated taint \{([^:}]+)")
_DISK_TAINT = "node.kubernetes.io/disk-pressure"


def volume_gib(function: FunctionSpec) -> int:
    """Return the size of the volume, or 0. Whole GiB let rounds of similar models share a Service."""
    if not function.disk_mib:
        return 0
    return -(-(function.disk_mib + _LOG_MIB) // 1024)


def add_volume(pod: dict[str, Any], gib: int) -> None:
    """Give the reducer a folder on the node's disk. Any user can write to an emptyDir."""
    size = f"{gib}Gi"
    (reducer,) = pod["containers"]
    pod["volumes"] = [{"name": _VOLUME, "emptyDir": {"sizeLimit": size}}]
    reducer["volumeMounts"] = [{"name": _VOLUME, "mountPath": FOLDER}]
    reducer["env"].append({"name": "TMPDIR", "value": FOLDER})
    reducer["resources"]["requests"]["ephemeral-storage"] = size
    # Without a limit, a LimitRange would add its default, and reject a pod that requests more.
    reducer["resources"]["limits"]["ephemeral-storage"] = size


def is_about_volume(message: str, function: FunctionSpec) -> bool:
    """Whether a message of Kubernetes, Knative or a policy concerns the function's volume."""
    if not function.disk_mib or _SIDECAR in message:
        return False
    return bool(_ABOUT_VOLUMES.search(message) or _ABOUT_STORAGE.search(message))


def with_storage_advice(cause: str, function: FunctionSpec) -> str:
    """Add the remedy to a cause for which real pods do not start, if it concerns their storage."""
    if NODE_DISK_FULL.search(cause):  # such a node also evicts pods that have no files
        return cause
    if not _may_want_storage_limits(cause):
        return with_volume_advice(cause, function)
    # More memory cannot replace this: without its volume, the reducer has no such limit either.
    add_limit = (
        f"give Knative's {_SIDECAR} container an ephemeral-storage limit, with the default of a "
        "LimitRange in this namespace"
    )
    if not is_about_volume(cause, function):
        return f"{add_limit} ({cause})"
    allow = f"allow the reducer {volume_gib(function)} GiB for its temporary files"
    return (
        f"if the policy caps storage, {or_more_memory(allow, function)}; "
        f"if it requires limits, {add_limit} ({cause})"
    )


def _may_want_storage_limits(message: str) -> bool:
    """A policy writes its own message, which need not say which container it objects to."""
    if not _ABOUT_STORAGE.search(message):
        return False
    if _SIDECAR in message:
        return True
    return bool(POLICY_DENIAL.search(message)) and not _ABOUT_VOLUMES.search(message)


def with_volume_advice(cause: str, function: FunctionSpec, remedy: str = "") -> str:
    """Explain a cause that concerns the volume. The cause comes last, since it may be truncated."""
    if not is_about_volume(cause, function):
        return cause
    remedy = remedy or (
        f"allow function pods an emptyDir and {volume_gib(function)} GiB of ephemeral storage"
    )
    return f"{disk_need(function)}: {or_more_memory(remedy, function)} ({cause})"


def with_taint_advice(cause: str, recently_ended: Iterable[Any]) -> str:
    """Add a hint to the scheduler's "untolerated taint(s)", if a full disk may be behind it.

    The scheduler need not say which taint it means, and the operator may not read Nodes.
    """
    if "untolerated taint" not in cause:
        return cause
    taints = _NAMED_TAINT.findall(cause)
    if taints and _DISK_TAINT not in taints:
        return cause
    if nodes := sorted({node_of(pod) for pod in recently_ended if evicted_from_full_node(pod)}):
        return (
            f"{cause} A full disk has recently evicted pods from node {', '.join(nodes)}, "
            "which stays tainted until you free disk space there."
        )
    if not taints and "Insufficient" in cause:  # the tainted nodes may be the control plane
        return cause
    return f"{cause} A full disk is one cause of taints: check `kubectl describe nodes`."

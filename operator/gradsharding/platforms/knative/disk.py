"""The volume for a function's temporary files, and the remedies if it is unavailable. No I/O."""

import re
from typing import Any

from gradsharding.platforms.base import FunctionSpec
from gradsharding.platforms.disk_advice import disk_need, or_more_memory

FOLDER = "/scratch"
"""Knative reserves some paths for itself, which in older releases include /tmp."""

FULL_DISK_REMEDY = "free disk space on the nodes, lower spec.function.maxConcurrency"

_VOLUME = "scratch"

_LOG_MIB = 128
"""The kubelet counts both containers' logs as ephemeral storage, and keeps 50 MiB of each."""

_ABOUT_STORAGE = re.compile(r"empty-?dir|ephemeral-storage|disk-?pressure|volume", re.IGNORECASE)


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
    return bool(function.disk_mib) and _ABOUT_STORAGE.search(message) is not None


def with_volume_advice(cause: str, function: FunctionSpec, remedy: str = "") -> str:
    """Explain a cause that concerns the volume. The cause comes last, since it may be truncated."""
    if not is_about_volume(cause, function):
        return cause
    remedy = remedy or (
        f"allow function pods an emptyDir and {volume_gib(function)} GiB of ephemeral storage"
    )
    return f"{disk_need(function)}: {or_more_memory(remedy, function)} ({cause})"

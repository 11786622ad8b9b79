"""Build the name and manifest of a function's Knative Service. No I/O.

The settings reproduce Lambda's model: one memory-capped environment per running shard, created on
demand.

A pod takes one shard at a time, and a utilization of 100% starts no more pods than there are
requests. The activation scale makes cold pods start together. Both timeouts are the round's,
because a reducer responds only when it has finished.
"""

import hashlib
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import asdict, dataclass, field
from datetime import datetime
from typing import Any

from gradsharding._coordinator.platforms.base import FunctionSpec
from gradsharding._coordinator.platforms.knative.disk import add_volume, volume_gib
from gradsharding_reducer.task import canonical_json

GROUP = "serving.knative.dev"
VERSION = "v1"
PLURAL = "services"
MANAGED_BY = {
    "app.kubernetes.io/managed-by": "gradsharding",
    "app.kubernetes.io/component": "reducer",
}
LAST_USED = "gradsharding.dev/last-used"
PORT = 8080
USED_EVERY = 600.0
"""Seconds between updates of a Service's last-used annotation."""
SECURITY_CONTEXT: Mapping[str, Any] = {
    "runAsNonRoot": True,
    "readOnlyRootFilesystem": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}
"""The reducer container's defaults. The user comes from the image, unless the cluster assigns one."""


@dataclass(frozen=True, slots=True)
class PodSettings:
    """Operator settings for function pods."""

    image: str
    cpu_request: str = "250m"
    node_selector: Mapping[str, str] = field(default_factory=dict)
    tolerations: Sequence[Mapping[str, Any]] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)
    pull_secrets: Sequence[str] = ()
    security_context: Mapping[str, Any] = field(default_factory=dict)
    """Fields that replace those of SECURITY_CONTEXT. None removes a field."""
    pod_security_context: Mapping[str, Any] = field(default_factory=dict)
    affinity: Mapping[str, Any] = field(default_factory=dict)
    topology_spread_constraints: Sequence[Mapping[str, Any]] = ()
    priority_class_name: str = ""
    common_labels: Mapping[str, str] = field(default_factory=dict)
    """Labels of the Service too, and so of everything that Knative creates for it."""


def service_name(function: FunctionSpec, pods: PodSettings) -> str:
    """Derive a Service name from the function's settings, so that equal functions are shared.

    Pod settings are included because a merge patch can add to a node selector but not remove
    from it.
    """
    identity = [
        asdict(pods), function.memory_mib, function.timeout_seconds, function.max_concurrency, function.at_once,
        list(function.origins), function.ca_pem or "", volume_gib(function),
    ]  # fmt: skip
    return (
        f"reducer-{function.memory_mib}-{hashlib.sha256(canonical_json(identity)).hexdigest()[:10]}"
    )


def build_service(
    function: FunctionSpec,
    pods: PodSettings,
    namespace: str,
    owners: Sequence[Mapping[str, Any]],
    last_used: str,
    initial_scale: int = 0,
) -> dict[str, Any]:
    """Build the Service manifest. ``initial_scale`` is 1 if the cluster does not allow 0."""
    environment = {"GRADSHARDING_ALLOWED_ORIGINS": " ".join(function.origins)}
    if function.ca_pem:
        environment["GRADSHARDING_CA_PEM"] = function.ca_pem
    memory = f"{function.memory_mib}Mi"
    pod: dict[str, Any] = {
        "containerConcurrency": 1,
        "timeoutSeconds": function.timeout_seconds,
        "responseStartTimeoutSeconds": function.timeout_seconds,  # unset, Knative fills in 300
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "containers": [
            {
                "name": "reducer",
                "image": pods.image,
                "ports": [{"containerPort": PORT}],
                "env": [{"name": name, "value": value} for name, value in environment.items()],
                "resources": {
                    "requests": {"cpu": pods.cpu_request, "memory": memory},
                    "limits": {"memory": memory},
                },
                "readinessProbe": {"httpGet": {"path": "/healthz", "port": 0}},
                "securityContext": _without_nulls({**SECURITY_CONTEXT, **pods.security_context}),
            }
        ],
    }
    if gib := volume_gib(function):
        add_volume(pod, gib)
    if pod_context := _without_nulls(pods.pod_security_context):
        pod["securityContext"] = pod_context
    if pods.node_selector:
        pod["nodeSelector"] = dict(pods.node_selector)
    if pods.tolerations:
        pod["tolerations"] = [dict(toleration) for toleration in pods.tolerations]
    if pods.affinity:
        pod["affinity"] = dict(pods.affinity)
    if pods.topology_spread_constraints:
        pod["topologySpreadConstraints"] = [dict(rule) for rule in pods.topology_spread_constraints]
    if pods.priority_class_name:
        pod["priorityClassName"] = pods.priority_class_name
    if pods.pull_secrets:
        pod["imagePullSecrets"] = [{"name": name} for name in pods.pull_secrets]
    scaling = {
        # Keep the activator in the path, so that no request queues behind a busy pod.
        "target-burst-capacity": "-1",
        "target-utilization-percentage": "100",
        "initial-scale": str(initial_scale),
        "max-scale": str(function.max_concurrency),
    }
    if function.at_once > 1:  # Knative rejects an activation scale of 1
        scaling["activation-scale"] = str(function.at_once)
    return {
        "apiVersion": f"{GROUP}/{VERSION}",
        "kind": "Service",
        "metadata": {
            "name": service_name(function, pods),
            "namespace": namespace,
            "labels": {
                "app.kubernetes.io/part-of": "gradsharding",
                # Knative copies these to the route's objects, and the template's to the revision's.
                **pods.common_labels,
                "app.kubernetes.io/name": "gradsharding-reducer",
                **MANAGED_BY,
                "networking.knative.dev/visibility": "cluster-local",
            },
            "annotations": {LAST_USED: last_used},
            "ownerReferences": [dict(owner) for owner in owners],
        },
        "spec": {
            "template": {
                "metadata": {
                    "labels": {**pods.common_labels, **pods.labels, **MANAGED_BY},
                    "annotations": {
                        **pods.annotations,
                        **{
                            f"autoscaling.knative.dev/{name}": value
                            for name, value in scaling.items()
                        },
                    },
                },
                "spec": pod,
            }
        },
    }


def _without_nulls(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: deepcopy(value) for name, value in fields.items() if value is not None}


def needs_patch(current: Mapping[str, Any], wanted: Mapping[str, Any], now: datetime) -> bool:
    """Whether the spec differs, an owner is missing, or the last-used annotation is stale."""
    uids = {owner["uid"] for owner in current["metadata"].get("ownerReferences", [])}
    if any(owner["uid"] not in uids for owner in wanted["metadata"]["ownerReferences"]):
        return True
    used = current["metadata"].get("annotations", {}).get(LAST_USED, "")
    try:
        age = (now - datetime.fromisoformat(used)).total_seconds()
    except ValueError:
        return True
    return age > USED_EVERY or not _contains(current["spec"], wanted["spec"])


def _contains(actual: Any, wanted: Any) -> bool:
    """Whether ``have`` includes everything in ``want``; server defaults may be present too."""
    if isinstance(wanted, dict):
        return isinstance(actual, dict) and all(
            _contains(actual.get(name), value) for name, value in wanted.items()
        )
    if isinstance(wanted, list):
        return (
            isinstance(actual, list)
            and len(actual) == len(wanted)
            and all(map(_contains, actual, wanted, strict=True))
        )
    return bool(actual == wanted)

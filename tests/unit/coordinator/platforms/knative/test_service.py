"""A function's Service manifest."""

from dataclasses import replace

import pytest

from gradsharding._coordinator.platforms.base import FunctionSpec
from gradsharding._coordinator.platforms.knative.service import (
    PodSettings,
    build_service,
    service_name,
)

FUNCTION = FunctionSpec(256, 300, 16, 4, ("http://minio.storage.svc:9000",))
PODS = PodSettings("registry.example/reducer:1")
OWNER = {
    "apiVersion": "gradsharding.dev/v1alpha1",
    "kind": "AggregationRound",
    "name": "r",
    "uid": "u",
}
USED = "2026-11-01T10:00:00Z"


def build(function=FUNCTION, pods=PODS, **options):
    return build_service(function, pods, "ns", [OWNER], USED, **options)


def test_golden():
    name = service_name(FUNCTION, PODS)
    assert name.startswith("reducer-256-")
    assert build() == {
        "apiVersion": "serving.knative.dev/v1",
        "kind": "Service",
        "metadata": {
            "name": name,
            "namespace": "ns",
            "labels": {
                "app.kubernetes.io/name": "gradsharding-reducer",
                "app.kubernetes.io/part-of": "gradsharding",
                "app.kubernetes.io/managed-by": "gradsharding",
                "app.kubernetes.io/component": "reducer",
                "networking.knative.dev/visibility": "cluster-local",
            },
            "annotations": {"gradsharding.dev/last-used": USED},
            "ownerReferences": [OWNER],
        },
        "spec": {
            "template": {
                "metadata": {
                    "labels": {
                        "app.kubernetes.io/managed-by": "gradsharding",
                        "app.kubernetes.io/component": "reducer",
                    },
                    "annotations": {
                        "autoscaling.knative.dev/target-burst-capacity": "-1",
                        "autoscaling.knative.dev/target-utilization-percentage": "100",
                        "autoscaling.knative.dev/initial-scale": "0",
                        "autoscaling.knative.dev/activation-scale": "4",
                        "autoscaling.knative.dev/max-scale": "16",
                    },
                },
                "spec": {
                    "containerConcurrency": 1,
                    "timeoutSeconds": 300,
                    "responseStartTimeoutSeconds": 300,
                    "automountServiceAccountToken": False,
                    "enableServiceLinks": False,
                    "containers": [
                        {
                            "name": "reducer",
                            "image": "registry.example/reducer:1",
                            "ports": [{"containerPort": 8080}],
                            "env": [
                                {
                                    "name": "GRADSHARDING_ALLOWED_ORIGINS",
                                    "value": "http://minio.storage.svc:9000",
                                }
                            ],
                            "resources": {
                                "requests": {"cpu": "250m", "memory": "256Mi"},
                                "limits": {"memory": "256Mi"},
                            },
                            "readinessProbe": {"httpGet": {"path": "/healthz", "port": 0}},
                            "securityContext": {
                                "runAsNonRoot": True,
                                "readOnlyRootFilesystem": True,
                                "allowPrivilegeEscalation": False,
                                "capabilities": {"drop": ["ALL"]},
                                "seccompProfile": {"type": "RuntimeDefault"},
                            },
                        }
                    ],
                },
            }
        },
    }


def test_single_shard_has_no_activation_scale():
    """Knative rejects an activation scale of 1."""
    annotations = build(replace(FUNCTION, at_once=1))["spec"]["template"]["metadata"]["annotations"]
    assert "autoscaling.knative.dev/activation-scale" not in annotations


def test_settings_of_the_pods():
    pods = PodSettings(
        "image", "1", {"pool": "a"}, [{"operator": "Exists"}],
        {"team": "b", "app.kubernetes.io/managed-by": "somebody"},
        {"note": "c", "autoscaling.knative.dev/max-scale": "99"}, ["registry"],
    )  # fmt: skip
    template = build(pods=pods)["spec"]["template"]
    spec, meta = template["spec"], template["metadata"]
    assert spec["containers"][0]["resources"]["requests"]["cpu"] == "1"
    assert spec["nodeSelector"] == {"pool": "a"}
    assert spec["tolerations"] == [{"operator": "Exists"}]
    assert spec["imagePullSecrets"] == [{"name": "registry"}]
    assert meta["labels"] == {
        "team": "b", "app.kubernetes.io/managed-by": "gradsharding", "app.kubernetes.io/component": "reducer",
    }  # fmt: skip
    assert meta["annotations"]["note"] == "c"
    assert meta["annotations"]["autoscaling.knative.dev/max-scale"] == "16", (
        "settings that rounds depend on cannot be overridden"
    )


def test_certificates_and_initial_scale():
    template = build(replace(FUNCTION, ca_pem="PEM"), initial_scale=1)["spec"]["template"]
    assert {"name": "GRADSHARDING_CA_PEM", "value": "PEM"} in template["spec"]["containers"][0][
        "env"
    ]
    assert template["metadata"]["annotations"]["autoscaling.knative.dev/initial-scale"] == "1"


@pytest.mark.parametrize(
    "change",
    [{"memory_mib": 512}, {"timeout_seconds": 60}, {"max_concurrency": 8}, {"at_once": 2}, {"origins": ("http://b",)},
     {"ca_pem": "PEM"}],
)  # fmt: skip
def test_name_depends_on_function(change):
    assert service_name(replace(FUNCTION, **change), PODS) != service_name(FUNCTION, PODS)
    assert service_name(FUNCTION, PODS) == service_name(replace(FUNCTION), replace(PODS))


@pytest.mark.parametrize(
    "change",
    [{"image": "other"}, {"node_selector": {}}, {"node_selector": {"tier": "b"}}, {"tolerations": ()},
     {"labels": {"a": "b"}}, {"cpu_request": "1"}],
)  # fmt: skip
def test_name_depends_on_pod_settings(change):
    """A merge patch cannot remove a node selector label, so a new Service is needed."""
    pods = PodSettings("image", node_selector={"pool": "a"}, tolerations=[{"key": "spot"}])
    assert service_name(FUNCTION, replace(pods, **change)) != service_name(FUNCTION, pods)


def test_name_fits_dns_label():
    long = replace(PODS, image="image" * 99)
    assert len(service_name(replace(FUNCTION, memory_mib=10240), long)) <= 63


def test_security_context_fields_replace_defaults():
    pods = replace(
        PODS,
        security_context={"runAsUser": 1_000_660_000, "seccompProfile": None},
        pod_security_context={"fsGroup": 7, "runAsGroup": None},
    )
    pod = build(pods=pods)["spec"]["template"]["spec"]
    assert pod["securityContext"] == {"fsGroup": 7}
    assert pod["containers"][0]["securityContext"] == {
        "runAsUser": 1_000_660_000,
        "runAsNonRoot": True,
        "readOnlyRootFilesystem": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
    }


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("security_context", {"runAsUser": 7}),
        ("pod_security_context", {"runAsUser": 7}),
        ("affinity", {"nodeAffinity": {}}),
        ("topology_spread_constraints", [{"maxSkew": 1}]),
        ("priority_class_name", "low"),
    ],
)
def test_setting_changes_the_name(field, value):
    changed = replace(PODS, **{field: value})
    assert service_name(FUNCTION, changed) != service_name(FUNCTION, PODS)


def test_common_labels_reach_the_service_and_its_pods():
    common = {"team": "a", "app.kubernetes.io/part-of": "research"}
    pods = replace(PODS, common_labels=common, labels={"team": "b"})
    service = build_service(FUNCTION, pods, "ns", [OWNER], USED)
    assert common.items() <= service["metadata"]["labels"].items()
    on_pods = service["spec"]["template"]["metadata"]["labels"]
    assert (common | {"team": "b"}).items() <= on_pods.items()


def test_each_change_of_the_common_labels_replaces_the_function():
    variants = ({}, {"team": "a"}, {"team": "b"})
    names = [service_name(FUNCTION, replace(PODS, common_labels=labels)) for labels in variants]
    assert len(set(names)) == 3

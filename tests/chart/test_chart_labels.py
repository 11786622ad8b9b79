"""The chart's commonLabels. Marked ``cluster`` because it needs Helm, not a cluster."""

import json

import pytest
from support.chart import IMAGES, merged, render, template

from gradsharding.errors import SettingsError
from gradsharding.kube.runtime.settings import read_settings

pytestmark = pytest.mark.cluster

LABELS = {"example.com/cost-center": "4711", "app.kubernetes.io/part-of": "research", "empty": ""}
EVERY_OBJECT = {
    "networkPolicy": {"enabled": True, "store": [{}]},
    "metrics": {
        "serviceMonitor": {"enabled": True},
        "prometheusRule": {"enabled": True},
        "dashboard": {"enabled": True},
    },
}
DEPLOYMENT = ("Deployment", "averager", "system")
TEST_POD = ("Pod", "averager-test", "system")


def take_labels(labeled):
    """Remove the common labels from an object or a pod template, and return them."""
    return {name: labeled["metadata"]["labels"].pop(name) for name in LABELS}


def take_setting(pod):
    """Remove a pod's environment, and return the common labels that the operator reads from it."""
    (container,) = pod["spec"]["containers"]
    environment = {entry["name"]: entry["value"] for entry in container.pop("env")}
    return read_settings(environment).common_labels


@pytest.mark.parametrize("is_cluster_wide", [False, True])
def test_labels_reach_everything_and_change_nothing_else(is_cluster_wide):
    scope = {"clusterWide": is_cluster_wide, "networkPolicy": {"functionNamespaces": ["a"]}}
    values = merged(EVERY_OBJECT, scope)
    plain = render(values)
    labeled = render(values | {"commonLabels": LABELS})

    for key, found in labeled.items():
        assert take_labels(found) == LABELS, key
    assert take_labels(labeled[DEPLOYMENT]["spec"]["template"]) == LABELS
    for objects, expected in ((labeled, LABELS), (plain, {})):
        assert take_setting(objects[DEPLOYMENT]["spec"]["template"]) == expected
        assert take_setting(objects[TEST_POD]) == expected
    assert labeled == plain


def test_specific_labels_override_common_ones_without_a_repeated_key():
    specific = {"team": "specific"}
    values = {
        "commonLabels": {"team": "common"},
        "operator": {"podLabels": specific},
        "tests": {"podLabels": specific},
        "metrics": {"serviceMonitor": {"enabled": True, "labels": specific}},
    }
    text = template(merged(IMAGES, values)).stdout
    assert text.count("team: specific") == 3
    # The operator's pod is the only labeled thing that is not an object of its own.
    assert text.count("team: common") + 3 == len(render(values)) + 1


@pytest.mark.parametrize(
    "name",
    [
        "app.kubernetes.io/name",
        "app.kubernetes.io/instance",
        "app.kubernetes.io/component",
        "app.kubernetes.io/version",
        "app.kubernetes.io/managed-by",
        "helm.sh/chart",
        "pod-template-hash",
        "gradsharding.dev/series",
        "networking.knative.dev/visibility",
        "rbac.authorization.k8s.io/aggregate-to-view",
    ],
)
def test_chart_and_operator_reject_a_reserved_label(name):
    done = template(IMAGES | {"commonLabels": {name: "a"}}, check=False)
    assert done.returncode
    assert f"commonLabels cannot set {name}" in done.stderr
    environment = {
        "GRADSHARDING_REDUCER_IMAGE": "image",
        "GRADSHARDING_COMMON_LABELS": json.dumps({name: "a"}),
    }
    with pytest.raises(SettingsError, match=name):
        read_settings(environment)

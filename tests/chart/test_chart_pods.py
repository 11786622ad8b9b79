"""Security contexts, the test pod, and upgrades that reuse old values. Needs Helm, not a cluster."""

import re
import shutil

import pytest
import yaml
from support.chart import CHART, IMAGES, ROOT, flags, helm, merged, render

from gradsharding.kube.runtime.settings import read_settings

pytestmark = pytest.mark.cluster

OPERATOR, TEST = ("Deployment", "averager", "system"), ("Pod", "averager-test", "system")
NOT_READY = "node.kubernetes.io/not-ready"
UNREACHABLE = "node.kubernetes.io/unreachable"
UID = 1_000_660_000
ADDED_SINCE_FIRST_RELEASES = {
    "": ["storeProxy", "tests"],
    "operator": ["omitUserAndGroup", "podSecurityContext", "securityContext"],
    "functions": ["startSeconds", "securityContext", "podSecurityContext"],
    "networkPolicy": ["extraEgress", "extraIngress"],
    "rbac": ["invitationSecrets", "apiServerEndpoints"],
    "metrics": ["perSeries"],
    "metrics.prometheusRule": ["stalledSeconds"],
}
NEW_FEATURES = {
    "rbac": {"invitationSecrets": {"enabled": True}},
    "metrics": {"perSeries": True, "prometheusRule": {"enabled": True}},
}
POLICY = {"networkPolicy": {"enabled": True, "store": [{"ports": [{"port": 9000}]}]}}


@pytest.fixture(scope="module")
def defaults():
    return render(POLICY)


def pod_specs(objects):
    return objects[OPERATOR]["spec"]["template"]["spec"], objects[TEST]["spec"]


def settings_of(pod):
    (container,) = pod["containers"]
    return read_settings({one["name"]: one["value"] for one in container["env"] if "value" in one})


def test_user_and_group_can_be_omitted():
    values = {"omitUserAndGroup": True, "podSecurityContext": {"sysctls": []}}
    for pod in pod_specs(render({"operator": values})):
        assert pod["securityContext"] == {
            "runAsNonRoot": True,
            "seccompProfile": {"type": "RuntimeDefault"},
        }


def test_security_context_fields_replace_defaults():
    pod_context = {"runAsUser": UID, "runAsGroup": 0, "seccompProfile": None, "sysctls": None}
    values = {
        "operator": {
            "podSecurityContext": pod_context,
            "securityContext": {"readOnlyRootFilesystem": False},
        },
        "functions": {
            "securityContext": {"runAsUser": UID, "seccompProfile": None},
            "podSecurityContext": {"fsGroup": UID},
            "startSeconds": 20,
        },
    }
    for pod in pod_specs(render(values)):
        assert pod["securityContext"] == {"runAsNonRoot": True, "runAsUser": UID, "runAsGroup": 0}
        assert pod["containers"][0]["securityContext"] == {
            "readOnlyRootFilesystem": False,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
        }
        settings = settings_of(pod)
        assert settings.pods.security_context == values["functions"]["securityContext"]
        assert type(settings.pods.security_context["runAsUser"]) is int
        assert settings.pods.pod_security_context == {"fsGroup": UID}
        assert settings.function_start_seconds == 20


@pytest.mark.parametrize(
    ("given", "added"),
    [
        ([], [NOT_READY, UNREACHABLE]),
        ([{"key": "spot", "operator": "Exists"}], [NOT_READY, UNREACHABLE]),
        ([{"operator": "Exists", "effect": "NoSchedule"}], [NOT_READY, UNREACHABLE]),
        ([{"key": UNREACHABLE, "effect": "NoExecute", "tolerationSeconds": 300}], [NOT_READY]),
        ([{"key": NOT_READY, "operator": "Exists"}], [UNREACHABLE]),
        ([{"operator": "Exists"}], []),
    ],
)
def test_operator_leaves_a_dead_node_unless_the_user_tolerates_it(given, added):
    operator, _ = pod_specs(render({"operator": {"tolerations": given}}))
    brief = {"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10}
    assert operator["tolerations"] == given + [{"key": key, **brief} for key in added]


def test_test_pod_runs_like_the_operator():
    scheduling = {"nodeSelector": {"a": "b"}, "tolerations": [{"key": "t"}]}
    objects = render({"operator": scheduling, "image": {"pullSecrets": ["pull"]}})
    operator, test = pod_specs(objects)
    for field in ("serviceAccountName", "imagePullSecrets", *scheduling):
        assert test[field] == operator[field]
    for field in ("image", "resources", "securityContext"):
        assert test["containers"][0][field] == operator["containers"][0][field]
    assert settings_of(test) == settings_of(operator)
    assert objects[TEST]["metadata"]["annotations"]["helm.sh/hook"] == "test"
    selector = objects["Service", "averager", "system"]["spec"]["selector"]
    assert not selector.items() <= objects[TEST]["metadata"]["labels"].items()


@pytest.mark.parametrize(
    ("values", "arguments"),
    [
        ({"watchNamespaces": ["a", "b"]}, ["--namespace=a", "--namespace=b"]),
        (
            {"clusterWide": True, "watchNamespaces": ["a"], "tests": {"knative": False}},
            ["--namespace=system", "--skip-knative"],
        ),
    ],
)
def test_test_pod_arguments(values, arguments):
    (container,) = render(values)[TEST]["spec"]["containers"]
    assert container["args"] == ["--operator=http://averager.system.svc:8080", *arguments]


def test_network_policy_admits_test_pod():
    store, api_server = {"ports": [{"port": 9000}]}, {"ports": [{"port": 6443}]}
    policy = {"enabled": True, "store": [store], "apiServer": [api_server]}
    objects = render({"networkPolicy": policy, "tests": {"podLabels": {"team": "x"}}})
    spec = objects["NetworkPolicy", "averager-test", "system"]["spec"]
    labels = objects[TEST]["metadata"]["labels"]
    assert labels == spec["podSelector"]["matchLabels"] | {"team": "x"}
    _dns, api, operator = spec["egress"]
    assert api == api_server
    assert operator == {"to": [{"podSelector": objects[OPERATOR]["spec"]["selector"]}]}


def test_extra_rules_apply_to_every_policy():
    egress, ingress = {"ports": [{"port": 15012}]}, {"ports": [{"port": 15008}]}
    extra = {"networkPolicy": {"extraEgress": [egress], "extraIngress": [ingress]}}
    objects = render(merged(POLICY, extra))
    specs = [one["spec"] for one in objects.values() if one["kind"] == "NetworkPolicy"]
    assert len(specs) == 3
    assert all(egress in spec["egress"] and ingress in spec["ingress"] for spec in specs)


def test_documented_values_render():
    page = (ROOT / "docs/guides/cluster-integration.md").read_text()
    blocks = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", page, re.DOTALL))
    examples = [block for block in blocks if "data" not in block]  # not Argo CD's ConfigMap
    assert examples
    for values in examples:
        render(merged(POLICY, values | {"crds": {"enabled": False}}))


@pytest.mark.parametrize("changes", [POLICY, NEW_FEATURES])
def test_reused_values_of_earlier_release_render_the_defaults(changes, tmp_path):
    """``helm upgrade --reuse-values`` replaces values.yaml with that of the installed chart."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    values = yaml.safe_load((chart / "values.yaml").read_text())
    for section, names in ADDED_SINCE_FIRST_RELEASES.items():
        parent = values
        for key in filter(None, section.split(".")):
            parent = parent[key]
        for name in names:
            del parent[name]
    (chart / "values.yaml").write_text(yaml.safe_dump(values))
    known = ("--kube-version", "v1.34.4", "--namespace", "system", "--set", "crds.enabled=false")
    rendered = helm("template", "averager", chart, *known, *flags(IMAGES | changes)).stdout
    assert [one for one in yaml.safe_load_all(rendered) if one] == [
        one for one in render(changes).values() if one["kind"] != "CustomResourceDefinition"
    ]

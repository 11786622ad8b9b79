"""Render the chart with each option. Marked ``cluster`` because it needs Helm, not a cluster."""

import json
import re
from functools import cache

import pytest
import yaml
from support import chart
from support.chart import CHART, IMAGES, ROOT, helm, merged, rules, template
from support.metrics import metrics_in, metrics_of_the_operator

from gradsharding._coordinator.platforms.knative.service import MANAGED_BY, build_service
from gradsharding.kube.installation_check import FUNCTION
from gradsharding.kube.runtime.settings import DEFAULT_ENDPOINTS, PREFIX, Settings, read_settings

pytestmark = pytest.mark.cluster

NAME = "averager"
CRDS = {
    name: ("CustomResourceDefinition", f"{name}.gradsharding.dev", "")
    for name in ("aggregationrounds", "aggregationseries")
}
STORE_RULE = {"to": [{"ipBlock": {"cidr": "10.1.2.3/32"}}], "ports": [{"port": 9000}]}


@cache
def render_json(values, namespace):
    return chart.render(json.loads(values), namespace=namespace)


def render(values=None, namespace="system"):
    """Render the chart once per set of values. Tests must not modify the result."""
    return render_json(json.dumps(values or {}), namespace)


def deployment(values=None):
    return render(values)["Deployment", NAME, "system"]


def pod(values=None):
    return deployment(values)["spec"]["template"]["spec"]


def settings(values=None):
    """Return the settings that the operator would read from the pod's environment."""
    (container,) = pod(values)["containers"]
    return read_settings(
        {
            variable["name"]: variable["value"]
            for variable in container["env"]
            if "value" in variable
        }
    )


def kinds(objects):
    return {kind for kind, _, _ in objects}


def render_error(values):
    process = template(values, check=False)
    assert process.returncode
    return process.stderr


def test_lint():
    arguments = (
        "--strict",
        "--kube-version",
        "v1.34.4",
        "--set-json",
        f"image={json.dumps(IMAGES['image'])}",
    )
    process = helm(
        "lint", CHART, *arguments, "--set-json", f"functions={json.dumps(IMAGES['functions'])}"
    )
    assert "0 chart(s) failed" in process.stdout
    assert "[WARNING]" not in process.stdout


@pytest.mark.parametrize(
    "given", [{}, {"image": IMAGES["image"]}, {"functions": IMAGES["functions"]}]
)
def test_missing_image_error_names_make_images(given):
    assert "make images REGISTRY=" in render_error(given)


@pytest.mark.parametrize(
    ("typo", "word"),
    [
        ({"watchNamespace": ["a"]}, "watchNamespace"),
        ({"functions": {"cpuRequests": "1"}}, "cpuRequests"),
        ({"metrics": {"serviceMonitor": {"enable": True}}}, "enable"),
        ({"networkPolicy": {"store": [{"too": []}]}}, "too"),
        ({"functions": {"idleSeconds": 59}}, "idleSeconds"),
        ({"functions": {"labels": {"a": 1}}}, "labels"),
        ({"allowedEndpoints": ["two words"]}, "allowedEndpoints"),
        ({"operator": {"podSecurityContext": {"runAsUsr": 7}}}, "runAsUsr"),
        ({"functions": {"securityContext": {"fsGroup": 7}}}, "fsGroup"),
        ({"functions": {"affinity": {"nodeAfinity": {}}}}, "nodeAfinity"),
        ({"functions": {"topologySpreadConstraints": [{"maxSkew": 1}]}}, "topologyKey"),
        ({"clusterWide": "yes"}, "clusterWide"),
    ],
)
def test_schema_rejects_unknown_or_invalid_value(typo, word):
    assert word in render_error(merged(IMAGES, typo))


def test_defaults_match_operator_defaults():
    expected = Settings(pods=settings().pods, allowed_endpoints=DEFAULT_ENDPOINTS)
    assert settings() == expected
    image = {f"{PREFIX}REDUCER_IMAGE": f"r.example/reducer:{version()}"}
    assert settings().pods == read_settings(image).pods


def test_every_setting_reaches_the_operator():
    toleration = {"key": "spot", "operator": "Exists"}
    found = settings(
        {
            "allowedEndpoints": ["s3.example", "10.1.2.3:9000"],
            "ambientCredentials": True,
            "storeProxy": True,
            "metrics": {"perSeries": True},
            "lambda": {"functions": ["a-*", "b"]},
            "functions": {
                "image": {"tag": "7"}, "pullSecrets": ["pull"], "cpuRequest": "1", "idleSeconds": 2_000_000,
                "nodeSelector": {"zone": "a"}, "tolerations": [toleration], "labels": {"team": "x"}, "annotations": {"note": "a b"},
            },
        }
    )  # fmt: skip
    assert (found.allowed_endpoints, found.ambient_credentials) == (
        ("s3.example", "10.1.2.3:9000"),
        True,
    )
    assert found.store_proxy is True
    assert found.series_metrics is True
    assert (found.lambda_functions, found.idle_function_seconds) == (("a-*", "b"), 2_000_000)
    assert (found.pods.image, found.pods.cpu_request) == ("r.example/reducer:7", "1")
    assert (found.pods.node_selector, found.pods.tolerations) == ({"zone": "a"}, (toleration,))
    assert (found.pods.labels, found.pods.annotations) == ({"team": "x"}, {"note": "a b"})
    assert found.pods.pull_secrets == ("pull",)


def test_spot_example_reaches_function_pods():
    guide = (ROOT / "docs/guides/spot-nodes.md").read_text()
    values = yaml.safe_load(re.search(r"```yaml\n(.*?)```", guide, re.DOTALL)[1])
    pod = build_service(FUNCTION, settings(values).pods, "ns", (), "")["spec"]["template"]
    for field, value in values["functions"].items():
        assert pod["spec"][field] == value
        assert f"kubernetes.podspec-{field.lower()}" in guide
    [spread] = pod["spec"]["topologySpreadConstraints"]
    assert spread["labelSelector"]["matchLabels"] == pod["metadata"]["labels"]


def test_every_operator_setting_has_a_chart_value():
    source = (ROOT / "operator/gradsharding/kube/runtime/settings.py").read_text()
    known = {PREFIX + name for name in re.findall(r'get\("([A-Z_]+)"', source)} | {
        f"{PREFIX}REDUCER_IMAGE"
    }
    (container,) = pod()["containers"]
    assert {variable["name"] for variable in container["env"]} == known - {f"{PREFIX}PORT"}


def test_empty_lists_allow_nothing():
    found = settings({"allowedEndpoints": [], "lambda": {"functions": []}})
    assert (found.allowed_endpoints, found.lambda_functions) == ((), ())


def test_numeric_tag_is_preserved():
    """Helm reads JSON numbers as floats, as it does the values of a stored release."""
    values = {"image": {"tag": 20260722}, "functions": {"image": {"tag": 12345678901}}}
    (container,) = pod(values)["containers"]
    assert container["image"].endswith(":20260722")
    assert settings(values).pods.image.endswith(":12345678901")


def test_images_by_tag_or_digest():
    digest = "sha256:" + "0" * 64
    (container,) = pod(
        {"image": {"digest": digest, "tag": "7", "pullPolicy": "Always", "pullSecrets": ["a", "b"]}}
    )["containers"]
    assert (container["image"], container["imagePullPolicy"]) == (
        f"r.example/operator@{digest}",
        "Always",
    )
    assert (
        settings({"functions": {"image": {"digest": digest}}}).pods.image
        == f"r.example/reducer@{digest}"
    )
    (container,) = pod()["containers"]
    assert container["image"] == f"r.example/operator:{version()}"
    assert pod({"image": {"pullSecrets": ["a", "b"]}})["imagePullSecrets"] == [
        {"name": "a"},
        {"name": "b"},
    ]


def version():
    return re.search(
        r'"(.+)"',
        (ROOT / "reducer_image/gradsharding_reducer/__init__.py").read_text().splitlines()[-1],
    )[1]


def test_chart_versions_match_package():
    metadata = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (metadata["version"], metadata["appVersion"], metadata["kubeVersion"]) == (
        version(),
        version(),
        ">= 1.29.0-0",
    )


def test_deployment_is_one_hardened_replica():
    spec, container = deployment()["spec"], pod()["containers"][0]
    assert spec["replicas"] == 1
    assert spec["strategy"] == {
        "type": "RollingUpdate",
        "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0},
    }
    assert pod()["securityContext"] == {
        "runAsNonRoot": True, "runAsUser": 65532, "runAsGroup": 65532, "seccompProfile": {"type": "RuntimeDefault"},
        "sysctls": [{"name": "net.ipv4.tcp_keepalive_time", "value": "60"}],
    }  # fmt: skip
    assert container["securityContext"] == {
        "readOnlyRootFilesystem": True, "allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]},
    }  # fmt: skip
    paths = {
        kind: container[f"{kind}Probe"]["httpGet"]["path"]
        for kind in ("startup", "liveness", "readiness")
    }
    assert paths == {"startup": "/healthz", "liveness": "/healthz", "readiness": "/readyz"}, (
        "an operator that waits for its CRD must not be restarted"
    )
    assert container["resources"]["limits"].keys() == {"memory"}
    assert spec["selector"]["matchLabels"].items() <= spec["template"]["metadata"]["labels"].items()


def test_pod_options():
    changes = {
        "priorityClassName": "high", "nodeSelector": {"a": "b"},
        "affinity": {"nodeAffinity": {}}, "podLabels": {"l": "1"}, "podAnnotations": {"n": "2"}, "logFormat": "plain",
        "env": [{"name": "AWS_REGION", "value": "eu-central-1"}], "resources": {"limits": {"memory": "1Gi"}},
    }  # fmt: skip
    template = deployment({"operator": changes})["spec"]["template"]
    for field in ("priorityClassName", "nodeSelector", "affinity"):
        assert template["spec"][field] == changes[field]
    assert template["metadata"]["labels"]["l"] == "1"
    assert template["metadata"]["annotations"]["n"] == "2"
    (container,) = template["spec"]["containers"]
    assert container["env"][-1] == changes["env"][0]
    assert "--log-format=plain" in container["args"]
    assert container["resources"]["limits"] == {"memory": "1Gi"}


def test_default_scope_is_release_namespace():
    objects = render()
    assert pod()["containers"][0]["args"][2:] == ["--namespace=system"]
    roles = {key for key in objects if key[0] == "Role"}
    assert roles == {("Role", NAME, "system"), ("Role", f"{NAME}-system-api-server", "default")}
    leaving = f"{NAME}-system-leaving"
    assert [key for key in objects if key[0] == "ClusterRoleBinding"] == [
        ("ClusterRoleBinding", leaving, "")
    ]
    (rule,) = objects["ClusterRole", leaving, ""]["rules"]
    assert rule["resources"] == ["aggregationrounds", "aggregationrounds/status"]
    assert rule["verbs"] == ["patch"]
    without = render({"rbac": {"namespaceDeletion": False}})
    assert "ClusterRoleBinding" not in kinds(without)
    assert rules(without) == rules(objects)


@pytest.mark.parametrize("scope", [{}, {"clusterWide": True}])
def test_role_in_default_namespace_can_be_left_out(scope):
    elsewhere = {key: body for key, body in render(scope).items() if key[2] != "default"}
    assert render({**scope, "rbac": {"apiServerEndpoints": False}}) == elsewhere


def test_each_watched_namespace_gets_a_role():
    objects = render({"watchNamespaces": ["a", "b"]})
    assert deployment({"watchNamespaces": ["a", "b"]})["spec"]["template"]["spec"]["containers"][0][
        "args"
    ][2:] == [
        "--namespace=a",
        "--namespace=b",
    ]
    for namespace in ("a", "b"):
        assert objects["Role", NAME, namespace]["rules"] == objects["Role", NAME, "a"]["rules"]
        (subject,) = objects["RoleBinding", NAME, namespace]["subjects"]
        assert subject == {"kind": "ServiceAccount", "name": NAME, "namespace": "system"}
    assert ("Role", NAME, "system") not in objects


def test_cluster_wide():
    objects = render({"clusterWide": True})
    assert pod({"clusterWide": True})["containers"][0]["args"][2:] == ["--all-namespaces"]
    assert {key for key in objects if key[0] == "Role"} == {
        ("Role", f"{NAME}-system-api-server", "default")
    }
    assert rules(objects) == rules(render())


def test_rbac_has_no_wildcards_and_secrets_are_read_only():
    found = rules(render()) | rules(render({"clusterWide": True}))
    assert not [permission for permission in found if "*" in permission]
    assert {verb for _, resource, verb in found if resource == "secrets"} == {"get"}


def test_rbac_can_be_narrowed_or_disabled():
    narrowed = render({"rbac": {"secretNames": ["store-credentials"]}})["Role", NAME, "system"][
        "rules"
    ]
    (secrets,) = [rule for rule in narrowed if rule["resources"] == ["secrets"]]
    assert secrets["resourceNames"] == ["store-credentials"]
    none = render({"rbac": {"create": False, "aggregate": False}})
    assert not kinds(none) & {"Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding"}


def test_invitation_secrets_add_only_patch():
    enabled = render({"rbac": {"invitationSecrets": {"enabled": True}}})
    assert rules(enabled) == rules(render()) | {("", "secrets", "patch")}


@pytest.mark.parametrize(
    ("scope", "roles"),
    [
        ({"watchNamespaces": ["a", "b"]}, [("Role", NAME, "a"), ("Role", NAME, "b")]),
        ({"clusterWide": True}, [("ClusterRole", f"{NAME}-system", "")]),
    ],
)
def test_invitation_secrets_are_limited_by_name_and_namespace(scope, roles):
    rbac = {"secretNames": ["store"], "invitationSecrets": {"enabled": True, "names": ["north"]}}
    granted = {}
    for key, role in render(scope | {"rbac": rbac}).items():
        for rule in role.get("rules", ()):
            if "secrets" in rule["resources"]:
                granted.setdefault(key, []).append((rule["resourceNames"], rule["verbs"]))
    expected = [(["store"], ["get"]), (["north"], ["get", "patch"])]
    assert granted == dict.fromkeys(roles, expected)


def test_invitation_secrets_cannot_undo_secret_names():
    rbac = {"secretNames": ["store"], "invitationSecrets": {"enabled": True}}
    assert "rbac.invitationSecrets.names" in render_error(IMAGES | {"rbac": rbac})


def test_user_roles_aggregate_to_builtin_roles():
    objects = render()
    view, edit = (objects["ClusterRole", f"{NAME}-system-{name}", ""] for name in ("view", "edit"))
    assert view["metadata"]["labels"]["rbac.authorization.k8s.io/aggregate-to-view"] == "true"
    assert edit["metadata"]["labels"]["rbac.authorization.k8s.io/aggregate-to-edit"] == "true"
    assert {verb for rule in view["rules"] for verb in rule["verbs"]} == {"get", "list", "watch"}


def test_iam_role_change_restarts_operator():
    def annotations(role):
        values = {"serviceAccount": {"annotations": {"eks.amazonaws.com/role-arn": role}}}
        return deployment(values)["spec"]["template"]["metadata"]["annotations"]

    assert annotations("a") == annotations("a") != annotations("b")


def test_service_account_options():
    role = {"eks.amazonaws.com/role-arn": "arn:aws:iam::1:role/x"}
    objects = render({"serviceAccount": {"annotations": role, "name": "mine"}})
    assert objects["ServiceAccount", "mine", "system"]["metadata"]["annotations"] == role
    assert (
        objects["Deployment", NAME, "system"]["spec"]["template"]["spec"]["serviceAccountName"]
        == "mine"
    )
    foreign = render({"serviceAccount": {"create": False, "name": "theirs"}})
    assert "ServiceAccount" not in kinds(foreign)
    assert foreign["RoleBinding", NAME, "system"]["subjects"][0]["name"] == "theirs"
    assert "serviceAccount.name" in render_error(
        merged(IMAGES, {"serviceAccount": {"create": False}})
    )


@pytest.mark.parametrize("name", CRDS)
def test_rendered_crd_matches_source(name):
    source = ROOT / f"crds/{name}.yaml"
    rendered = render()[CRDS[name]]
    assert rendered["spec"] == yaml.safe_load(source.read_text())["spec"]
    assert rendered["metadata"]["annotations"] == {"helm.sh/resource-policy": "keep"}
    assert rendered["metadata"]["labels"]["app.kubernetes.io/managed-by"] == "Helm"


@pytest.mark.parametrize("crd", CRDS.values(), ids=CRDS)
def test_crd_enabled_and_keep_options(crd):
    assert crd not in render({"crds": {"enabled": False}})
    assert "annotations" not in render({"crds": {"keep": False}})[crd]["metadata"]


def test_monitoring_and_policies_are_off_by_default():
    assert not kinds(render()) & {"ServiceMonitor", "PrometheusRule", "ConfigMap", "NetworkPolicy"}


def test_service_monitor_selects_service():
    labels = {"release": "prometheus"}
    changes = {"enabled": True, "labels": labels, "interval": "10s"}
    objects = render({"metrics": {"serviceMonitor": changes}})
    monitor = objects["ServiceMonitor", NAME, "system"]
    assert labels.items() <= monitor["metadata"]["labels"].items()
    service = objects["Service", NAME, "system"]
    assert (
        monitor["spec"]["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
    )
    (endpoint,) = monitor["spec"]["endpoints"]
    assert (endpoint["interval"], endpoint["path"]) == ("10s", "/metrics")
    assert endpoint["port"] == service["spec"]["ports"][0]["name"]


def test_alerts_query_existing_metrics():
    changes = {"enabled": True, "labels": {"release": "prometheus"}, "retryRatio": 0.5}
    rule = render({"metrics": {"prometheusRule": changes}})["PrometheusRule", NAME, "system"]
    alerts = rule["spec"]["groups"][0]["rules"]
    assert {a["alert"].removeprefix("GradsSharding") for a in alerts} == {
        "RoundsFail",
        "ManyRetries",
        "Blocked",
        "OperatorDeaf",
        "MembersSilent",
    }
    queried = metrics_in(" ".join(alert["expr"] for alert in alerts))
    assert queried
    assert queried <= metrics_of_the_operator()
    assert "> 0.5 *" in alerts[1]["expr"]
    assert "{{ $labels.reason }}" in alerts[0]["annotations"]["summary"]
    assert all('namespace="system"' in alert["expr"] for alert in alerts)


def test_dashboard_config_map_has_labels():
    changes = {"enabled": True, "labels": {"grafana_dashboard": "1", "folder": "ml"}}
    config = render({"metrics": {"dashboard": changes}})["ConfigMap", f"{NAME}-dashboard", "system"]
    assert config["metadata"]["labels"]["folder"] == "ml"
    dashboard = json.loads((CHART / "files/dashboard.json").read_text())
    assert json.loads(config["data"]["gradsharding.json"]) == dashboard


def policies(values):
    return render({"networkPolicy": {"enabled": True, "store": [STORE_RULE]} | values})


def test_function_egress_is_limited_to_store_and_dns():
    functions = policies({})["NetworkPolicy", f"{NAME}-functions", "system"]["spec"]
    assert functions["podSelector"]["matchLabels"] == MANAGED_BY
    assert functions["policyTypes"] == ["Ingress", "Egress"]
    dns, store = functions["egress"]
    assert {(port["port"], port["protocol"]) for port in dns["ports"]} == {(53, "UDP"), (53, "TCP")}
    assert store == STORE_RULE
    (ingress,) = functions["ingress"]
    assert [peer["namespaceSelector"]["matchLabels"] for peer in ingress["from"]] == [
        {"kubernetes.io/metadata.name": "knative-serving"},
        {"kubernetes.io/metadata.name": "kourier-system"},
    ]


def test_only_the_operator_reaches_the_pod_identity_agent():
    blocks = [{"ipBlock": {"cidr": cidr}} for cidr in ("169.254.170.23/32", "fd00:ec2::23/128")]
    allowed = [
        name
        for (kind, name, _), one in policies({"apiServer": [{"ports": [{"port": 443}]}]}).items()
        if kind == "NetworkPolicy"
        and {"to": blocks, "ports": [{"port": 80}]} in one["spec"]["egress"]
    ]
    assert allowed == [NAME]


def test_operator_network_policy():
    peer = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    objects = policies({"metricsFrom": [peer], "knativeNamespaces": ["serving"]})
    operator = objects["NetworkPolicy", NAME, "system"]["spec"]
    labels = objects["Deployment", NAME, "system"]["spec"]["template"]["metadata"]["labels"]
    assert operator["podSelector"]["matchLabels"].items() <= labels.items()
    tester = {
        "podSelector": objects["NetworkPolicy", f"{NAME}-test", "system"]["spec"]["podSelector"]
    }
    assert operator["ingress"] == [{"ports": [{"port": "http"}], "from": [peer, tester]}]
    assert STORE_RULE in operator["egress"]
    assert operator["egress"][-1]["to"] == [
        {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "serving"}}}
    ]


def test_function_policy_namespaces():
    def namespaces(values, policy):
        objects = render(
            values | {"networkPolicy": {"enabled": True, "store": [STORE_RULE]} | policy}
        )
        return {namespace for kind, name, namespace in objects if name == f"{NAME}-functions"}

    assert namespaces({"watchNamespaces": ["a", "b"]}, {}) == {"a", "b"}
    assert namespaces({"clusterWide": True}, {"functionNamespaces": ["c"]}) == {"c"}


def test_network_policy_requires_store_and_namespaces():
    assert "networkPolicy.store" in render_error(
        merged(IMAGES, {"networkPolicy": {"enabled": True}})
    )
    wide = {"clusterWide": True, "networkPolicy": {"enabled": True, "store": [STORE_RULE]}}
    assert "networkPolicy.functionNamespaces" in render_error(merged(IMAGES, wide))


def test_name_override_and_release_namespace():
    objects = render({"fullnameOverride": "other"}, namespace="elsewhere")
    assert ("Deployment", "other", "elsewhere") in objects
    assert ("RoleBinding", "other", "elsewhere") in objects

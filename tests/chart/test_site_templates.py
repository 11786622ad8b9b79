"""The objects of the chart gradsharding-site. Needs Helm, not a cluster."""

import json
import re

import pytest
import yaml
from support.chart import ROOT, helm, merged

from gradsharding.cli.pod import launcher

pytestmark = pytest.mark.cluster

CHART = ROOT / "helm/gradsharding-site"
REQUIRED = {"image": {"repository": "r.example:5000/site", "tag": "v1"}, "join": {"exec": "train"}}


@pytest.fixture
def template(tmp_path):
    def template(values, release="north"):
        file = tmp_path / "values.json"
        file.write_text(json.dumps(merged(REQUIRED, values)))
        return helm("template", release, CHART, "--kube-version=v1.34.4", "-f", file, check=False)

    return template


@pytest.fixture
def render(template):
    def render(release="north", **values):
        done = template(values, release)
        assert done.returncode == 0, done.stderr
        return {found["kind"]: found for found in yaml.safe_load_all(done.stdout) if found}

    return render


def pod(objects):
    return objects["Job"]["spec"]["template"]["spec"]


def container(objects):
    return pod(objects)["containers"][0]


def environment(objects):
    entries = container(objects)["env"]
    found = {entry["name"]: entry.get("value") for entry in entries}
    assert len(found) == len(entries)
    return found


def test_failure_policy_has_the_launchers_statuses(render):
    rules = render()["Job"]["spec"]["podFailurePolicy"]["rules"]
    codes = {rule["action"]: rule["onExitCodes"]["values"] for rule in rules[:2]}
    assert codes == {"FailJob": [launcher.INVALID, launcher.REMOVED], "Ignore": [launcher.STOPPED]}


def test_launcher_has_longer_to_stop_than_its_command(render):
    objects = render(terminationGracePeriodSeconds=1_000_000)
    assert environment(objects)["GRADSHARDING_GRACE_SECONDS"] == "1000000"
    assert pod(objects)["terminationGracePeriodSeconds"] == 1_000_015


def test_user_and_groups_can_be_left_to_the_cluster(render):
    usual = pod(render())["securityContext"]
    omitted = pod(render(omitUserAndGroup=True))["securityContext"]
    assert usual.keys() - omitted.keys() == {"runAsUser", "runAsGroup", "fsGroup"}


def test_only_a_change_of_the_job_or_its_volumes_size_renames_it(render):
    first = render()
    larger = render(state={"size": "1Ti"})
    newer = render(image={"tag": "v2"})
    assert first["Job"] == render(invitation={"create": True})["Job"]
    assert first["Job"]["metadata"]["name"] != larger["Job"]["metadata"]["name"]
    assert first["Job"]["metadata"]["name"] != newer["Job"]["metadata"]["name"]
    assert first["PersistentVolumeClaim"] == newer["PersistentVolumeClaim"]


def test_longest_release_name_fits_the_jobs_label(render):
    assert len(render("n" * 53)["Job"]["metadata"]["name"]) <= 63


def test_existing_claim_and_secret_are_only_mounted(render):
    objects = render(state={"existingClaim": "007"}, invitation={"secretName": "true"})
    state, invitation, *_ = pod(objects)["volumes"]
    assert list(objects) == ["Job"]
    assert state["persistentVolumeClaim"]["claimName"] == "007"
    assert invitation["secret"]["secretName"] == "true"


def test_created_secret_is_typed_and_empty(render):
    secret = render(invitation={"create": True})["Secret"]
    assert (secret["type"], "data" in secret) == ("gradsharding.dev/invitation", False)


def test_evaluator_needs_no_trainer(render):
    command = container(render(join={"exec": "", "args": ["--evaluate=score"]}))["command"]
    assert command[-1] == "--evaluate=score"
    assert not any(word.startswith("--exec") for word in command)


def test_text_stays_text(render):
    texts = ["007", "no", "", 'a: "b" # c\n---\n', "{{ .Release.Name }}", "<ü>\\%s"]
    objects = render("123", join={"exec": ""}, command=[*texts, "$(HOME)"], labels={"on": "1.0"})
    command = container(objects)["command"]
    assert command[command.index("--") + 1 :] == [*texts, "$$(HOME)"]
    labels = objects["Job"]["metadata"]["labels"]
    assert (labels["on"], labels["app.kubernetes.io/instance"]) == ("1.0", "123")


def test_join_and_scripts_get_the_same_pin(render):
    objects = render(secure={"keySecretName": "key", "roster": "0123 4567"})
    assert {"--identity=/state/site.key", "--roster=0123 4567"} < set(container(objects)["command"])
    assert environment(objects)["GRADSHARDING_IDENTITY"] == "/state/site.key"
    assert environment(objects)["GRADSHARDING_ROSTER"] == "0123 4567"


def test_only_a_secure_site_is_excluded_from_backups(render):
    def exclusions(objects):
        job = objects["Job"]
        owners = [job, job["spec"]["template"], objects["PersistentVolumeClaim"]]
        return {one["metadata"]["labels"].get("velero.io/exclude-from-backup") for one in owners}

    assert exclusions(render(secure={"keySecretName": "key", "roster": "0123"})) == {"true"}
    assert exclusions(render()) == {None}


def test_users_variable_replaces_both_spellings_of_the_charts(render):
    own = {"name": "HTTPS_PROXY", "valueFrom": {"secretKeyRef": {"name": "proxy", "key": "url"}}}
    objects = render(proxy={"url": "http://p.example:3128", "noProxy": "*"}, env=[own])
    found = environment(objects)
    assert (found["http_proxy"], found["NO_PROXY"]) == ("http://p.example:3128", "*")
    assert "https_proxy" not in found
    assert own in container(objects)["env"]


def test_ca_bundle_is_the_mounted_file(render):
    objects = render(caSecretName="authority")
    folder = container(objects)["volumeMounts"][-1]["mountPath"]
    (item,) = pod(objects)["volumes"][-1]["secret"]["items"]
    assert environment(objects)["AWS_CA_BUNDLE"] == f"{folder}/{item['path']}"


def test_placement_and_resources_are_passed_on(render):
    placement = {
        "nodeSelector": {"gpu": "true"},
        "tolerations": [{"operator": "Exists"}],
        "affinity": {"nodeAffinity": {}},
        "priorityClassName": "low",
        "runtimeClassName": "nvidia",
        "serviceAccountName": "reader",
    }
    resources = {"limits": {"nvidia.com/gpu": 2}}
    objects = render(**placement, resources=resources, podSecurityContext={"runAsUser": None})
    assert {name: pod(objects)[name] for name in placement} == placement
    assert container(objects)["resources"] == resources
    assert "runAsUser" not in pod(objects)["securityContext"]


def test_values_of_the_guide_render(render):
    guide = (ROOT / "docs/guides/site-chart.md").read_text()
    blocks = re.findall(r"(?ms)^```yaml\n(.*?)^```", guide)
    assert blocks
    for block in blocks:
        assert "Job" in render(**yaml.safe_load(block))


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"image": {"tag": ""}}, "image.tag"),
        ({"image": {"tag": 1.0}}, "tag"),
        ({"image": {"repository": "site:v1"}}, "image.repository"),
        ({"join": {"exec": ""}}, "join.exec"),
        ({"command": ["train"]}, "join.exec"),
        ({"command": ["train"], "join": {"exec": "", "args": ["--uniform"]}}, "join.args"),
        ({"join": {"args": ["--dir=/tmp"]}}, "--dir"),
        ({"secure": {"keySecretName": "key"}}, "secure.roster"),
        ({"data": {"existingClaim": "north-state"}}, "data.existingClaim"),
        ({"proxy": {"url": "http://user:password@p.example"}}, "proxy.url"),
        ({"volumes": [{"name": "shm"}]}, "shm"),
        ({"volumeMounts": [{"name": "mine", "mountPath": "/dev/shm"}]}, "/dev/shm"),
        ({"resource": {}}, "resource"),
    ],
)
def test_invalid_value_is_named(template, values, named):
    done = template(values)
    assert (done.returncode, named in done.stderr) == (1, True)


def test_common_labels_reach_every_object_and_the_pod(render):
    objects = render(
        commonLabels={"cost-center": "4711", "team": "a"},
        labels={"team": "b"},
        invitation={"create": True},
    )
    assert objects.keys() == {"Job", "PersistentVolumeClaim", "Secret"}
    for labeled in (*objects.values(), objects["Job"]["spec"]["template"]):
        assert {"cost-center": "4711", "team": "b"}.items() <= labeled["metadata"]["labels"].items()


@pytest.mark.parametrize("name", ["app.kubernetes.io/instance", "batch.kubernetes.io/job-name"])
def test_reserved_common_label_is_rejected(template, name):
    done = template({"commonLabels": {name: "a"}})
    assert done.returncode
    assert f"commonLabels cannot set {name}" in done.stderr

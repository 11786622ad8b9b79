"""Run tests/e2e/kind/kind.sh against stub programs."""

import json
import re
import shutil

import pytest
import yaml
from support.chart import ROOT

SCRIPT = "tests/e2e/kind/kind.sh"
KIND = "kind-gradsharding-test"
SOURCES = (
    "LICENSE",
    "requirements/kernels.lock",
    "requirements/operator.lock",
    "requirements/reducer.lock",
    "operator/Dockerfile",
    "operator/gradsharding/__init__.py",
    "reducer_image/Dockerfile",
    "reducer_image/gradsharding_reducer/__init__.py",
    "reducer_image/kernels/cpu.c",
)


@pytest.fixture
def checkout(tmp_path):
    """A small copy of the repository that tests may edit."""
    root = tmp_path / "a checkout"
    for folder in (
        "tests/e2e/kind",
        "tests/e2e/ballast",
        "tests/e2e/custom_method",
        "examples/custom_methods",
        "crds/samples",
    ):
        shutil.copytree(ROOT / folder, root / folder)
    for name in SOURCES:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, root / name)
    return root


@pytest.fixture
def run(machine, checkout):
    def run(*steps, status=0, **variables):
        process = machine.run(checkout / SCRIPT, *steps, **variables)
        assert process.returncode == status, process.stderr
        return process.stderr

    return run


def built(machine):
    return [arguments.split()[2] for arguments in machine.arguments("docker", "build ")]


def test_steps_target_kind_and_keep_current_context(machine, run):
    run("up", "try_sample", "try_federation", "e2e", "e2e_all", "remove", "down")
    assert machine.contexts() == {KIND}
    assert {c.program for c in machine.calls() if c.context == KIND} == {
        "kubectl",
        "helm",
        "pytest",
    }
    assert machine.arguments("kind", "delete") == ["delete cluster --name gradsharding-test"]
    assert json.loads(machine.kubeconfig.read_text()) == {"current-context": "production"}


@pytest.mark.parametrize(
    "step",
    ["load_images", "install_knative", "install_minio", "install_chart", "try_sample", "try_federation", "e2e", "remove"],
)  # fmt: skip
def test_step_without_kind_cluster_contacts_nothing(machine, run, step):
    assert "E2E_CONTEXT" in run(step, status=2, STUB_FAIL="kind get kubeconfig")
    assert machine.contexts() == set()


def test_sample_round_must_have_four_shards(run):
    assert "'1'" in run("try_sample", status=1, STUB_SHARDS="1")


def test_other_context_is_used_when_named(machine, run):
    run("install_minio", "install_chart", "try_sample", "e2e", "remove", E2E_CONTEXT="scratch")
    assert machine.contexts() == {"scratch"}
    assert machine.arguments("kind") == machine.arguments("docker") == []


@pytest.mark.parametrize(
    ("step", "variables", "named"),
    [
        ("remvoe", {}, "remvoe"),
        ("kubectl", {}, "kubectl"),
        ("down", {"E2E_CONTEXT": "scratch"}, "E2E_CONTEXT"),
        ("up", {"E2E_KIND_WORKERS": "two"}, "two"),
        ("up", {"WAIT_SECONDS": "5m"}, "5m"),
        ("up", {"OPERATOR_IMAGE": "localhost:5000/operator"}, "localhost:5000/operator"),
        ("remove", {"E2E_CONTEXT": "absent", "STUB_FAIL": "config view"}, "absent"),
    ],
)
def test_invalid_input_changes_nothing(machine, run, step, variables, named):
    assert named in run("remove", step, status=2, **variables)
    assert machine.contexts() == set()


def test_remove_deletes_rounds_first_and_waits_for_namespaces(machine, run):
    run("remove")
    series, rounds, release, namespaces = [c.arguments.split() for c in machine.calls()[-4:]]
    assert series[:2] == ["delete", "aggregationseries.gradsharding.dev"]
    assert rounds[:2] == ["delete", "aggregationrounds.gradsharding.dev"]
    assert release[0] == "uninstall"
    assert namespaces[:2] == ["delete", "namespace"]
    assert "--wait" in namespaces


@pytest.mark.parametrize(
    ("step", "wait"),
    [
        ("install_knative", "rollout status"),
        ("install_chart", "helm upgrade"),
        ("try_sample", "kubectl wait"),
        ("remove", "delete namespace"),
    ],
)
def test_timeout_prints_pending_pods(machine, run, step, wait):
    assert "Insufficient cpu" in run(step, status=1, STUB_FAIL=wait)
    assert machine.contexts() == {KIND}


@pytest.mark.parametrize(
    ("changed", "rebuilt"),
    [
        ("operator/gradsharding/__init__.py", ["operator"]),
        ("operator/Dockerfile", ["operator"]),
        ("requirements/operator.lock", ["operator"]),
        ("reducer_image/gradsharding_reducer/new.py", ["operator", "reducer"]),
        ("operator/gradsharding/__pycache__/new.pyc", []),
        ("reducer_image/kernels/cpu.c", ["operator", "reducer"]),
        ("reducer_image/gradsharding_reducer/libkernels-x86_64.so", []),
        ("README.md", []),
    ],
)
def test_image_tags_follow_content(machine, run, checkout, changed, rebuilt):
    run("build_images")
    (checkout / changed).parent.mkdir(exist_ok=True)
    with (checkout / changed).open("a") as file:
        file.write("# edited\n")
    run("build_images", "install_chart")
    names, (upgrade,) = built(machine), machine.arguments("helm", "upgrade")
    assert [name.split(":")[0] for name in names] == [
        f"kind.local/gradsharding-{n}" for n in rebuilt
    ]
    assert all(
        name.replace(":", ",image.tag=") in upgrade.replace("functions.", "") for name in names
    )


def test_base_image_rebuilds_both_images(machine, run):
    run("build_images")
    run("build_images", BASE_IMAGE="mirror.example/python:3.14")
    builds = machine.arguments("docker", "build ")
    assert len(builds) == 2
    assert all("--build-arg BASE_IMAGE=mirror.example/python:3.14 " in build for build in builds)


@pytest.mark.parametrize("in_docker", [True, False])
def test_supplied_minio_image_is_not_built(machine, run, in_docker):
    image = "mirror.example/minio:1"
    (machine.folder / "images").write_text(f"{image}\n" * in_docker)
    run("build_images", "load_images", "install_minio", MINIO_IMAGE=image)
    assert not any("minio" in name for name in built(machine))
    assert any(load.endswith(image) for load in machine.arguments("kind", "load")) == in_docker
    assert f"image: {image}\n" in (machine.folder / "applied").read_text()


def test_sample_uses_the_user_with_the_policy(machine, run):
    run("install_minio", OPERATOR_IMAGE="mirror.example/operator:1")
    [configmap] = machine.arguments("kubectl", "create")
    assert configmap.endswith("docs/policies/minio.json")
    applied = (machine.folder / "applied").read_text()
    assert "image: mirror.example/operator:1\n" in applied
    sample = (ROOT / "crds/samples/kustomization.yaml").read_text()
    user, secret = re.search(r"accessKey=(.+), secretKey=(.+)\]", sample).groups()
    assert f"ACCESS_KEY, value: {user}}}" in applied
    assert f"SECRET_KEY, value: {secret}}}" in applied
    assert f"MINIO_ROOT_USER, value: {user}}}" not in applied


@pytest.mark.parametrize("step", ["try_sample", "try_federation"])
def test_samples_use_the_installed_store(machine, run, step):
    run(step)
    applied = (machine.folder / "applied").read_text()
    endpoints = set(re.findall(r"http://\S+", applied))
    assert endpoints == {"http://minio.storage.svc.cluster.local:9000"}


def test_federation_uses_the_installed_image_and_a_new_folder(machine, run, checkout):
    run("try_federation")
    applied = (machine.folder / "applied").read_text()
    assert "newName: localhost:5000/operator " in applied
    assert 'newTag: "123"' in applied
    assert re.search(r"FOLDER=handwriting-\d+", applied)
    assert (checkout / "kind-demo.safetensors").read_text() == "the model\n"


@pytest.mark.parametrize(
    ("variables", "named"),
    [
        ({"STUB_SERIES": "False|RoundFailed|2||"}, "has failed"),
        ({"STUB_SERIES": "Unknown|Collecting|1|2/3|", "WAIT_SECONDS": "1"}, "no progress"),
        ({"STUB_FAIL": "kubectl exec"}, "Insufficient cpu"),
    ],
)
def test_failed_federation_keeps_the_earlier_model(run, checkout, variables, named):
    model = checkout / "kind-demo.safetensors"
    model.write_text("earlier")
    assert named in run("try_federation", status=1, **variables)
    assert model.read_text() == "earlier"


def test_up_shows_only_the_output_of_a_failed_step(run):
    supplied = {"OPERATOR_IMAGE": "operator:1"}
    assert "using operator:1" in run("up", status=1, STUB_FAIL="docker build --tag", **supplied)
    output = run("up", status=1, STUB_FAIL="helm upgrade", **supplied)
    assert "using operator:1" not in output
    assert "Insufficient cpu" in output


def test_federation_waits_for_its_rounds_before_deleting_their_secret(machine, run):
    run("try_federation")
    series, rounds, rest = machine.arguments("kubectl", "delete")
    assert series.endswith("aggseries/handwriting")
    assert rounds.endswith("agground --selector gradsharding.dev/series=handwriting")
    assert " -k " in rest


def test_missing_initial_model_is_an_error_only_if_it_lasts(machine, checkout):
    variables = {"STUB_SERIES": "Unknown|ModelMissing|||", "WAIT_SECONDS": "1"}
    process = machine.run(checkout / SCRIPT, "try_federation", **variables)
    assert "Waiting for the initial model" in process.stdout
    assert "ModelMissing" not in process.stdout
    assert "ModelMissing" in process.stderr


@pytest.mark.parametrize(
    ("version", "serving", "kourier"), [("", "1.24.2", "1.24.0"), ("1.23.1", "1.23.1", "1.23.0")]
)
def test_knative_version_chooses_both_releases(machine, run, version, serving, kourier):
    run("install_knative", KNATIVE_VERSION=version)
    arguments = " ".join(machine.arguments("kubectl"))
    assert f"/knative-v{serving}/serving-core.yaml" in arguments
    assert f"/knative-v{kourier}/kourier.yaml" in arguments


@pytest.mark.parametrize("namespace", ["knative-serving", "kourier-system"])
def test_knative_that_does_not_start_names_both_kubernetes_versions(machine, run, namespace):
    output = run("up", status=1, STUB_FAIL=f"{namespace} rollout status")
    assert "Kubernetes 1.35" in output
    assert "v1.34.0" in output
    assert machine.arguments("helm") == []


def test_older_kubernetes_is_accepted_if_knative_starts(machine, run):
    assert "1.35" not in run("up", E2E_KIND_IMAGE="kindest/node:v1.34.0")
    assert len(machine.arguments("helm", "upgrade")) == 1


def test_knative_manifests_come_from_supplied_location(machine, run):
    run("install_knative", KNATIVE_MANIFESTS="/mirror/")
    words = " ".join(machine.arguments("kubectl")).split()
    assert {word for word in words if word.endswith(".yaml")} == {
        f"/mirror/{name}.yaml" for name in ("serving-crds", "serving-core", "kourier")
    }


@pytest.mark.parametrize(
    ("step", "variables", "named"),
    [
        ("up", {"STUB_FAIL": "docker buildx"}, "docker-buildx"),
        ("build_images", {"STUB_FAIL": "docker buildx"}, "docker-buildx"),
        ("up", {"KNATIVE_VERSION": "1.24"}, "'1.24'"),
        ("up", {"STUB_KIND": "0.30.0"}, "v0.30.0"),
        ("create_cluster", {"STUB_KIND": "0.9.0"}, "v0.9.0"),
    ],
)
def test_missing_prerequisite_creates_nothing(machine, run, step, variables, named):
    assert named in run(step, status=2, **variables)
    assert machine.arguments("kind", "create") == []
    assert built(machine) == []


@pytest.mark.parametrize("version", ["0.31.0", "0.100.0-alpha+abc", "1.0.0"])
def test_recent_kind_is_accepted(machine, run, version):
    run("create_cluster", STUB_KIND=version)
    assert len(machine.arguments("kind", "create")) == 1


@pytest.mark.parametrize("image", ["", "kindest/node:v1.34.0"])
def test_node_image_is_replaced_only_if_set(machine, run, image):
    run("create_cluster", E2E_KIND_IMAGE=image)
    (arguments,) = machine.arguments("kind", "create")
    _, _, passed = arguments.partition("--image ")
    assert passed == image


def test_cluster_gets_workers_and_further_configuration(machine, run, tmp_path):
    extra = tmp_path / "more fields.yaml"
    extra.write_text("featureGates: {Example: true}")
    run("create_cluster", E2E_KIND_WORKERS="2", E2E_KIND_CONFIG=str(extra))
    config = yaml.safe_load((machine.folder / "cluster.yaml").read_text())
    assert [node["role"] for node in config["nodes"]] == ["control-plane", "worker", "worker"]
    assert not any("image" in node for node in config["nodes"])  # kind's default applies
    assert config["featureGates"] == {"Example": True}


@pytest.mark.parametrize(
    ("node", "pinned"),
    [("control-plane", []), ("worker", ["deployment/coredns", "deployment/minio"])],
)
def test_services_are_pinned_only_if_there_are_workers(machine, run, node, pinned):
    run("install_knative", "install_minio", STUB_NODES=f"gradsharding-test-{node}")
    assert [patch.split()[3] for patch in machine.arguments("kubectl", "patch")] == pinned
    assert ("on-control-plane.yaml" in (machine.folder / "applied").read_text()) == bool(pinned)


def test_supplied_images_need_no_buildx(machine, run):
    run("up", STUB_FAIL="docker buildx", OPERATOR_IMAGE="operator:1", REDUCER_IMAGE="reducer:1")
    assert len(machine.arguments("helm", "upgrade")) == 1


def test_node_pulls_a_supplied_image_that_cannot_be_loaded(machine, run):
    image = "mirror.example/minio:1"
    (machine.folder / "images").write_text(f"{image}\n")
    assert image in run("load_images", MINIO_IMAGE=image, STUB_FAIL=f"gradsharding-test {image}")


def test_built_image_that_cannot_be_loaded_stops_the_script(machine, run):
    run("load_images", "install_chart", status=1, STUB_FAIL="kind load")
    assert machine.arguments("helm") == []


def test_script_avoids_the_command_builtin():
    """In the bash of macOS before 15.4, its failure ends the script even before ``||``."""
    lines = (ROOT / SCRIPT).read_text().splitlines()
    assert [line for line in lines if re.match(r"[^#]*\bcommand ", line)] == []

"""Run the Kubernetes commands of the README and of the sample federation's guide."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import uuid
from urllib.parse import urlsplit

import boto3
import numpy as np
import pytest
import safetensors.numpy
from e2e.conftest import environment, root_keys, stores
from support.chart import ROOT, flags
from support.cluster import kubectl
from support.e2e.coordinator import PLAIN_HTTP
from support.e2e.namespace import Namespace
from support.e2e.operator_process import FUNCTION_CPU
from support.e2e.release import Release, image
from support.federation_sample import SAMPLE, SITES, assert_matches_simulation

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(1200),
    pytest.mark.xdist_group("samples"),
]

SAMPLES = ROOT / "crds/samples"
GUIDE = "docs/guides/cluster-federation.md"
SAMPLE_ENDPOINT = "http://minio.storage.svc.cluster.local:9000"
README_ENDPOINT = "http://s3.storage.svc.cluster.local:8333"


def blocks(page, language):
    text = (ROOT / page).read_text()
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def edited(text, changes):
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    return text


def without_age(table):
    return [row.split()[:-1] for row in table.splitlines()]


class Shell:
    """Run a page's commands with this cluster's images, and with names that no other test uses."""

    def __init__(self, folder, place, store):
        host = urlsplit(store.endpoint).hostname
        self.release = Release([place.name], [host])
        self._folder = folder
        (folder / "helm").symlink_to(ROOT / "helm")
        operator = image(environment("E2E_OPERATOR_IMAGE"))
        reducer = image(environment("E2E_REDUCER_IMAGE"))
        # Another test's release may own the CRDs.
        values = {
            "crds.enabled": False,
            "allowedEndpoints": [host],
            "functions.cpuRequest": FUNCTION_CPU,
        }
        helm = shlex.join([os.environ.get("HELM", "helm"), "upgrade", *flags(values)])
        self._changes = {
            "make images": "# make images",
            "create namespace federation": f"create namespace {place.name} --dry-run=client",
            "helm upgrade --install gradsharding": f"{helm} --install {self.release.name}",
            "-n gradsharding-system": f"-n {self.release.namespace}",
            "-n federation": f"-n {place.name}",
            "{federation}": f"{{{place.name}}}",
            "OPERATOR_IMAGE": operator["repository"],
            ",image.tag=TAG": f",image.tag={operator['tag']}",
            "REDUCER_IMAGE": reducer["repository"],
            "functions.image.digest=DIGEST": f"functions.image.tag={reducer['tag']}",
        }

    def run(self, script):
        for old, new in self._changes.items():
            script = script.replace(old, new)
        done = subprocess.run(
            ["bash", "-eo", "pipefail", "-c", script],
            cwd=self._folder,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@pytest.fixture
def place(api, store):
    made = Namespace(api, store.keys, "samples")
    made.kubectl("delete", "secret", "store-credentials")  # the pages create their own
    yield made
    made.remove()


@pytest.fixture
def shell(federation, place, store, tmp_path):
    made = Shell(tmp_path, place, store)
    yield made
    made.release.remove()


def test_readme_installs_the_operator_and_runs_a_round(shell, place, store, federation, tmp_path):
    install, apply = [block for block in blocks("README.md", "bash") if "kubectl" in block]
    (resource,) = [block for block in blocks("README.md", "yaml") if "kind:" in block]
    (table,) = [block for block in blocks("README.md", "text") if "digits-7" in block]
    changes = {README_ENDPOINT: store.endpoint, "bucket: federation": f"bucket: {federation.name}"}
    (tmp_path / "round.yaml").write_text(edited(resource, changes))
    (tmp_path / "keys.env").write_text("accessKey={}\nsecretKey={}\n".format(*store.keys))

    shell.run(install + apply)
    variables = {"S3_ENDPOINT": store.endpoint, "BUCKET": federation.name}
    subprocess.run([sys.executable, SAMPLES / "clients.py"], env=os.environ | variables, check=True)
    place.success_of("digits-7", 240)
    get = apply.splitlines()[-1]
    assert without_age(shell.run(get)) == without_age(table)

    keys_of_updates = sorted(info.key for info in federation.bucket.list("digits/7/updates/"))
    updates = [safetensors.numpy.load(federation.bucket.get(key)) for key in keys_of_updates]
    document = federation.document("digits/7/model.safetensors")
    weights = [participant["weight"] for participant in document["participants"]]
    assert len(updates) == len(weights) == 8
    mean = safetensors.numpy.load(federation.bucket.get("digits/7/model.safetensors"))
    for name, values in mean.items():
        np.testing.assert_allclose(
            values, np.average([u[name] for u in updates], axis=0, weights=weights), rtol=1e-5
        )


def copy_federation(checkout, store, bucket):
    """Copy the sample, and edit the lines that it marks for change."""
    folder = shutil.copytree(SAMPLE, checkout / SAMPLE.relative_to(ROOT))
    operator = image(environment("E2E_OPERATOR_IMAGE"))
    changes = {
        "OPERATOR_IMAGE": operator["repository"],
        "TAG": operator["tag"],
        "accessKey=gradsharding": f"accessKey={store.keys[0]}",
        "secretKey=change-this-secret": f"secretKey={store.keys[1]}",
        SAMPLE_ENDPOINT: store.endpoint,
        "us-east-1": store.region,
        "BUCKET=federation": f"BUCKET={bucket}",
    }
    settings = folder / "kustomization.yaml"
    settings.write_text(edited(settings.read_text(), changes))
    # Unlike the sample's store, that of the tests is at an IP address, without HTTPS.
    series = folder / "series.yaml"
    annotated = f"metadata:\n  annotations: {json.dumps(PLAIN_HTTP)}\n  name: handwriting\n"
    series.write_text(edited(series.read_text(), {"metadata:\n  name: handwriting\n": annotated}))


def test_federation_trains_the_same_model_as_simulate(shell, place, store, federation, tmp_path):
    install, start, get, report, fetch, _, read_invitation, clean_up = blocks(GUIDE, "sh")
    table, scores = blocks(GUIDE, "text")
    copy_federation(tmp_path, store, federation.name)
    kubectl("label", "namespace", place.name, "pod-security.kubernetes.io/enforce=restricted")

    # The pods start before the operator, and the sample is applied twice.
    apply = start.splitlines()[0]
    shell.run(apply)
    shell.run(install + start)
    assert without_age(shell.run(get)) == without_age(table)
    assert scores in shell.run(report)
    shell.run("kubectl wait -n federation --for=condition=Complete --timeout=3m jobs --all")
    for site in SITES:
        job = place.kubectl("get", f"job/handwriting-{site}", "-o", "json").stdout
        assert "handwriting-store" not in job

    shell.run(apply)
    shell.run(fetch + read_invitation + clean_up)
    assert json.loads((tmp_path / "north.json").read_text())["member"] == "north"
    assert_matches_simulation(tmp_path / "model.safetensors", tmp_path)


@pytest.mark.soak
def test_federation_trains_further_after_it_has_finished(shell, place, store, federation, tmp_path):
    install, start, _, _, fetch, train_further, _, clean_up = blocks(GUIDE, "sh")
    copy_federation(tmp_path, store, federation.name)
    series = tmp_path / SAMPLE.relative_to(ROOT) / "series.yaml"
    original = series.read_text()
    series.write_text(edited(original, {"rounds: 4": "rounds: 1"}))
    shell.run(install + start)
    shell.run("kubectl wait -n federation --for=condition=Complete --timeout=3m jobs --all")

    series.write_text(original)
    shell.run(train_further + start + fetch + clean_up)
    assert place.kubectl("get", "agground", "-o", "name").stdout == ""
    assert_matches_simulation(tmp_path / "model.safetensors", tmp_path)


@pytest.mark.parametrize("name", stores())
def test_stores_accept_lifecycle_rules(name):
    access, secret = root_keys()
    client = boto3.client(
        "s3",
        endpoint_url=stores()[name],
        aws_access_key_id=access,
        aws_secret_access_key=secret,
        region_name=os.environ.get("AWS_REGION", "us-east-1"),
    )
    bucket = f"gradsharding-e2e-{uuid.uuid4().hex[:10]}"
    client.create_bucket(Bucket=bucket)
    rules = json.loads((SAMPLES / "lifecycle.json").read_text())
    client.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration=rules)
    stored = client.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"]
    client.delete_bucket(Bucket=bucket)
    assert {rule["ID"] for rule in stored} == {rule["ID"] for rule in rules["Rules"]}

"""Sites of the last release follow a compressed series without reading its manifests.

Set MINIO_ENDPOINT and the AWS_* keys of its root user to run this on MinIO.
"""

import json
import os
import subprocess
import sys
import uuid
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
import urllib3
from e2e.kind.minio.add_user import add_user
from support.address_check import guarded_path
from support.e2e.federation import Store
from support.earlier_release import LAST_RELEASE, export

from gradsharding import sdk
from gradsharding.cli import main

pytestmark = pytest.mark.server

POLICY = Path(__file__).parents[2] / "docs/policies/minio.json"
ROUNDS = 3
TRAINER = """
import os, sys, numpy, safetensors.numpy
model = safetensors.numpy.load_file(os.environ["GRADSHARDING_MODEL"])
random = numpy.random.default_rng([int(sys.argv[1]), int(os.environ["GRADSHARDING_ROUND"])])
model["w"] = model["w"] + random.normal(0, 0.01, model["w"].shape).astype("f4")
safetensors.numpy.save_file(model, os.environ["GRADSHARDING_UPDATE"], {"num_examples": "10"})
"""


@pytest.fixture
def federation(request, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    if endpoint := os.environ.get("MINIO_ENDPOINT"):
        root_keys = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
        made = Store(endpoint, root_keys, "us-east-1").federation()
        keys = ("gradsharding-privacy", uuid.uuid4().hex)
        add_user(endpoint, root_keys, keys, POLICY, made.name)
    else:
        server = request.getfixturevalue("seaweedfs")
        keys = server.access_key, server.secret_key
        made = Store(server.endpoint, keys, server.region).federation()
    monkeypatch.setenv("AWS_ENDPOINT_URL", made.store.endpoint)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", keys[0])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", keys[1])
    yield made
    made.remove()


def create(federation, name):
    location = f"s3://{federation.name}/{name}/"
    options = f"--members north,south --rounds {ROUNDS} --compression Int4 -o {name}.yaml"
    assert main(["init", "initial.safetensors", location, *options.split()]) == 0


def train(federation, name, release, access):
    """Run a series with two sites of ``release``. Return its model, and what the sites printed."""
    path = guarded_path(release / "operator", release / "reducer_image")
    with ExitStack() as stack:
        sites = []
        for seed, options in enumerate(access):
            trainer = f"{sys.executable} {Path('train.py').resolve()} {seed}"
            arguments = ["join", *options, "--dir", f"{name}-{seed}", "--exec", trainer]
            site = subprocess.Popen(
                [sys.executable, "-m", "gradsharding", *arguments],
                env=os.environ | {"PYTHONPATH": path, "COLUMNS": "200"},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            sites.append(stack.enter_context(site))
            stack.callback(site.kill)
        assert sdk.run_series(f"{name}.yaml").succeeded
        printed = [site.communicate(timeout=120)[0] for site in sites]
    body = federation.bucket.get(f"{name}/{ROUNDS}/model.safetensors")
    return safetensors.numpy.load(body)["w"], printed


def everything_behind(file):
    """Request every URL for reading that a site holds."""
    with urllib3.PoolManager() as web:
        document = json.loads(Path(file).read_text())
        if "url" in document:
            document = web.request("GET", document["url"]).json()["urls"]
        return b"".join(web.request("GET", read["url"]).data for read in document["reads"])


def test_earlier_sites_train_the_same_model_and_learn_nothing_of_each_other(federation, tmp_path):
    release = export(tmp_path / "source", "operator", "reducer_image", release=LAST_RELEASE)
    Path("train.py").write_text(TRAINER)
    safetensors.numpy.save_file({"w": np.ones((128, 256), np.float32)}, "initial.safetensors")
    create(federation, "urls")
    sdk.invite("urls.yaml", "north", output="north.json")
    sdk.issue_urls("urls.yaml", ["south"], directory=".")
    access = [["--urls", "north.json"], ["--urls", "south.json"]]
    model, printed = train(federation, "urls", release, access)

    for output in printed:
        assert f"used in {ROUNDS} of {ROUNDS} rounds" in output, output
    manifest = json.loads(federation.bucket.get(f"urls/{ROUNDS}/model.safetensors.manifest.json"))
    etags = {Path(row["key"]).stem: row["etag"].encode() for row in manifest["participants"]}
    for name, other in (("north", "south"), ("south", "north")):
        seen = everything_behind(f"{name}.json")
        assert etags[name] in seen
        assert etags[other] not in seen
        assert other.encode() not in seen

    # With credentials, sites read whole manifests. Their error feedback must come out the same.
    create(federation, "keys")
    pointer = f"s3://{federation.name}/keys/latest.json"
    access = [[pointer, "--client", name] for name in ("north", "south")]
    assert np.array_equal(train(federation, "keys", release, access)[0], model)

"""The CLI and clients against SeaweedFS behind each provider's rules."""

import json
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import safetensors.numpy
from support.command_runs import Desk
from support.real_series import federation, write
from support.strict_s3 import AWS, AWS_KMS, CEPH, PROFILES, R2, Profile, StrictStore
from support.strict_s3.profiles import WriteRateLimit

from gradsharding.client import Federation, load

ELEMENTS = 4_300_000
"""17 MB: updates, models and optimizer state are all multipart uploads."""
STEPS = {"keys": (0.5, 10), "urls": (-0.25, 30)}
"""For each client, the amount that it adds per round number, and its number of examples."""
BRIEF_R2 = Profile("brief-r2", lambda: [*R2.rules()[:-1], WriteRateLimit(seconds=0.1)])
"""R2 with a write rate limit that one retry outlasts, because doctor rewrites dozens of keys."""


@pytest.fixture
def desk(profile, seaweedfs, tmp_path):
    with StrictStore(seaweedfs, profile) as store:
        desk = Desk(store, tmp_path)
        yield desk
        store.remove_bucket(desk.name)


def train(client, name, folder):
    step, examples = STEPS[name]
    path = folder / f"{name}.safetensors"
    while not (pointer := client.wait(timeout_seconds=100, poll_seconds=0.1)).has_ended:
        client.download(path)
        update = {"w": load(path)["w"] + np.float32(step * pointer.round)}
        client.upload(update, num_examples=examples)


def fedadam(model, rounds):
    """Compute FedAdam with its default parameters on the updates of ``train``."""
    momentum = variance = 0.0
    for number in range(1, rounds + 1):
        steps, weights = zip(*STEPS.values(), strict=True)
        change = number * np.average(steps, weights=weights)
        momentum = 0.9 * momentum + 0.1 * change
        variance = 0.99 * variance + 0.01 * change**2
        model = model + 0.1 * momentum / (np.sqrt(variance) + 0.001)
    return model


@pytest.mark.soak  # test_strict_stores.py covers the equal parts that R2 requires.
@pytest.mark.parametrize(
    "profile",
    [one if one is R2 else pytest.param(one, marks=pytest.mark.soak) for one in PROFILES],
    ids=str,
)
def test_fedadam_series_succeeds(desk):
    initial = np.random.default_rng(0).random(ELEMENTS, dtype=np.float32)
    desk.bucket.put("digits/0.safetensors", safetensors.numpy.save({"w": initial}))
    file = write(desk, rounds=2)
    series = json.loads(file.read_text())
    template = series["spec"]["template"]
    template["aggregation"] = {"method": "FedAdam"}
    template["updates"] |= {"minCount": 2, "maxCount": 2}
    template["function"]["shards"] = 3
    file.write_text(json.dumps(series))
    status, _, err = desk.call(
        "upload-urls", str(file), "urls", "--dir", str(desk.folder), "--up-to", "100MiB"
    )
    assert status == 0, err
    clients = {"keys": federation(desk, "keys"), "urls": Federation(urls=desk.folder / "urls.json")}

    with ThreadPoolExecutor() as pool:
        training = [pool.submit(train, one, name, desk.folder) for name, one in clients.items()]
        status, out, err = desk.call("run", str(file), "--json")
        assert status == 0, err
        for client in training:
            client.result()

    assert [row["reason"] for row in json.loads(out)["rounds"]] == ["Succeeded"] * 2
    model = safetensors.numpy.load(desk.bucket.get("digits/2.safetensors"))["w"]
    assert np.abs(model - fedadam(initial, 2)).max() < 1e-5
    for key in ("2.safetensors", "2/state/momentum.safetensors", "2/state/variance.safetensors"):
        assert int(desk.bucket.stat(f"digits/{key}").etag.partition("-")[2]) >= 3, key
    # upload-urls tries to copy through a URL, to see that the store refuses.
    (refused,) = [request for request in desk.store.requests if request.status == 403]
    assert refused.key.endswith("/urls-copy-nothing/own")


@pytest.mark.parametrize(
    ("profile", "limitations"),
    [
        pytest.param(AWS, [], marks=pytest.mark.soak),
        (AWS_KMS, ["etag-is-md5"]),
        pytest.param(CEPH, ["complete-once"], marks=pytest.mark.soak),
        pytest.param(R2, ["parts-unequal"], marks=pytest.mark.soak),
        pytest.param(BRIEF_R2, ["parts-unequal"], marks=pytest.mark.soak),
    ],
    ids=["aws", "aws-kms", "ceph", "r2", "brief-r2"],
)
def test_doctor_accepts_store_that_runs_series(desk, limitations):
    arguments = desk.store.endpoint, "--bucket", desk.name, "--json"
    status, out, err = desk.call("doctor", *arguments)
    assert status == 0, err
    broken = {one["name"]: one for one in json.loads(out)["facts"] if one["result"] == "Broken"}
    assert list(broken) == limitations, broken
    assert list(desk.bucket.list("")) == []


@pytest.mark.parametrize("profile", [R2], ids=str)
@pytest.mark.soak
def test_round_with_unequal_parts_fails_at_first_rejection(desk):
    """The limitation that doctor reports as parts-unequal: F32 state for floats of two widths."""
    model = {"a": np.ones(ELEMENTS, np.float32), "b": np.ones(2 * ELEMENTS, np.float16)}
    desk.bucket.put("base.safetensors", safetensors.numpy.save(model))
    desk.upload("client", model, 10)
    desk.write(minCount=1, maxCount=1)
    document = json.loads(desk.file.read_text())
    document["spec"]["aggregation"] = {"method": "FedAdam", "base": {"key": "base.safetensors"}}
    document["spec"]["output"]["statePrefix"] = "state/"
    document["spec"]["function"]["shards"] = 4
    desk.file.write_text(json.dumps(document))

    status, out, err = desk.call("run", str(desk.file), "--json")

    assert (status, json.loads(out)["reason"]) == (3, "PartsRejected"), err
    assert "equal part sizes" in err
    assert [request.code for request in desk.store.requests].count("InvalidPart") == 1
    assert desk.bucket.stat("model.safetensors") is None


@pytest.mark.parametrize(
    ("profile", "has_md5_etags"),
    [
        (AWS, True),
        (AWS_KMS, False),
        pytest.param(CEPH, True, marks=pytest.mark.soak),
        pytest.param(R2, True, marks=pytest.mark.soak),
    ],
    ids=["aws", "aws-kms", "ceph", "r2"],
)
def test_records_and_header_are_read_only_if_etags_are_opaque(desk, has_md5_etags):
    for name, value in (("a", 1), ("b", 3)):
        desk.upload(name, {"w": np.full(ELEMENTS, value, np.float32)}, 10)
    desk.write(maxCount=2)

    status, _, err = desk.call("run", str(desk.file), "--json")

    assert status == 0, err
    successful = [request for request in desk.store.requests if request.status in (200, 206)]
    read = [request.key for request in successful if request.operation == "GetObject"]
    assert any("/shards/" in key for key in read) is not has_md5_etags
    assert ("model.safetensors" in read) is not has_md5_etags
    assert (safetensors.numpy.load(desk.bucket.get("model.safetensors"))["w"] == 2).all()
    manifest = json.loads(desk.bucket.get("model.safetensors.manifest.json"))
    assert manifest["output"]["etag"] == desk.bucket.stat("model.safetensors").etag
    assert list(desk.bucket.list("model.safetensors.round/")) == []

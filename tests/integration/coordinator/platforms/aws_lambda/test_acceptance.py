"""Aggregate a pretrained model on the Lambda emulator, with the store behind the rules of AWS S3.

Needs aws-lambda-rie (LAMBDA_RIE or PATH), tinyproxy and permission to create memory cgroups.
"""

import json
from contextlib import ExitStack

import numpy as np
import pytest
import safetensors.numpy
from huggingface_hub import hf_hub_download
from safetensors import safe_open
from support.command_runs import Desk
from support.environment import callers_proxy
from support.forward_proxy import forward_proxy
from support.lambda_front import LambdaFront
from support.round_kit import mean

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.xdist_group("seaweedfs")]

REVISION = "2290a62682d06624634c1f46a6ad5be0f47f38aa"
EXAMPLES = {"direct": 100, "proxy": 250, "urls": 40}
"""In the order of the clients' keys."""
SHARDS, MEMORY_MIB = 4, 256
NO_CREDENTIALS = {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}


@pytest.fixture
def checkpoints(tmp_path):
    """Three copies of distilgpt2 (353 MB), each with its own noise on the weights."""
    with callers_proxy():
        published = hf_hub_download("distilbert/distilgpt2", "model.safetensors", revision=REVISION)
    tensors = safetensors.numpy.load_file(published)
    files = {client: tmp_path / f"{client}.safetensors" for client in EXAMPLES}
    random = np.random.default_rng(0)
    for client, file in files.items():
        for values in tensors.values():
            values += random.random(values.shape, np.float32) * np.float32(1e-3)
        safetensors.numpy.save_file(tensors, file, {"num_examples": str(EXAMPLES[client])})
    del tensors
    yield files
    for file in tmp_path.glob("*.safetensors"):
        file.unlink()


@pytest.fixture
def desk(aws_s3, tmp_path):
    desk = Desk(aws_s3, tmp_path)
    yield desk
    aws_s3.remove_bucket(desk.name)


def run(desk, *arguments, **environment):
    """Run a command that must succeed, and return its JSON output."""
    status, out, err = desk.run(*map(str, arguments), "--json", timeout=300, **environment)
    assert status == 0, err
    return json.loads(out)


def test_pretrained_model_is_aggregated_on_lambda(desk, checkpoints, task_root, tmp_path):
    store, prefix = desk.store, f"s3://{desk.name}/updates/"
    run(desk, "upload", checkpoints["direct"], prefix, "--endpoint", store.endpoint)

    with forward_proxy(credentials=("hospital", "secret")) as proxy:
        endpoint = proxy.route(store.endpoint)
        run(
            desk, "upload", checkpoints["proxy"], prefix, "--endpoint", endpoint,
            **proxy.environment,
        )  # fmt: skip
    assert ("PUT", f"{endpoint}/{desk.name}/updates/proxy.safetensors") in proxy.requests

    run(desk, "upload-urls", desk.file, "urls", "--dir", tmp_path, "--up-to", "1GiB")
    run(desk, "upload", checkpoints["urls"], "--urls", tmp_path / "urls.json", **NO_CREDENTIALS)

    with LambdaFront(
        task_root, tmp_path, memory_mb=MEMORY_MIB, timeout=240, origins=[store.endpoint]
    ) as front:
        document = json.loads(desk.file.read_text())
        document["spec"]["updates"] |= {"minCount": 3, "maxCount": 3}
        document["spec"]["function"] = {
            "platform": "Lambda",
            "lambda": {"functionName": front.name},
            "memoryMiB": MEMORY_MIB,
            "timeoutSeconds": front.timeout,
            "shards": SHARDS,
        }
        desk.file.write_text(json.dumps(document))
        result = run(
            desk, "run", desk.file, "--platform", "lambda",
            AWS_ENDPOINT_URL_LAMBDA=front.url, AWS_REGION=store.region,
        )  # fmt: skip
    assert result["shards"] == {"total": SHARDS, "succeeded": SHARDS, "retried": 0}
    manifest = json.loads(desk.bucket.get("model.safetensors.manifest.json"))
    assert {attempt["platform"] for attempt in manifest["attempts"]} == {"lambda"}

    run(desk, "verify", desk.file)
    model = tmp_path / "model.safetensors"
    downloaded = run(
        desk, "download", f"s3://{desk.name}/model.safetensors", model, "--endpoint", store.endpoint
    )
    assert downloaded["checked"] == "sha256"
    assert_weighted_mean(model, checkpoints)
    # upload-urls tries to copy through a URL, to see that the store refuses.
    (refused,) = [request for request in store.requests if request.status == 403]
    assert refused.key.endswith("/urls-copy-nothing/own")


def assert_weighted_mean(model, checkpoints):
    """Compare the bits with a plain numpy mean, one tensor at a time."""
    with ExitStack() as stack:
        output = stack.enter_context(safe_open(model, "np"))
        inputs = {
            client: stack.enter_context(safe_open(file, "np"))
            for client, file in checkpoints.items()
        }
        names = output.keys()
        assert names == inputs["direct"].keys()
        for name in names:
            updates = [({name: inputs[one].get_tensor(name)}, n) for one, n in EXAMPLES.items()]
            assert output.get_tensor(name).tobytes() == mean(updates)[name].tobytes(), name

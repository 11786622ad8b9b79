"""Aggregate real checkpoints with a real S3 server and memory-capped reducer processes."""

import asyncio
import time
from pathlib import Path

import pytest
import safetensors.numpy
from huggingface_hub import hf_hub_download
from support.environment import callers_proxy
from support.round_kit import manifest, mean, tensors, upload_checkpoint

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._tools.verification.verify import verify
from gradsharding.api.spec import parse_round
from gradsharding.client import Store, download

pytestmark = pytest.mark.timeout(180)


@pytest.fixture(scope="module")
def checkpoint():
    """A published sentence embedding model: 91 MB, downloaded once."""
    commit = "1110a243fdf4706b3f48f1d95db1a4f5529b4d41"
    repository, file = "sentence-transformers/all-MiniLM-L6-v2", "model.safetensors"
    with callers_proxy():
        return Path(hf_hub_download(repository, file, revision=commit))


@pytest.mark.soak
def test_published_model_aggregates_and_verifies(aws_s3, checkpoint):
    original = safetensors.numpy.load_file(checkpoint)
    bucket = aws_s3.create_bucket("checkpoint")
    for client in range(3):
        drifted = {
            name: values * values.dtype.type(1 + client / 7) if values.dtype.kind == "f" else values
            for name, values in original.items()
        }
        bucket.put(
            f"updates/{client}.safetensors",
            safetensors.numpy.save(drifted, {"num_examples": str(100 + client)}),
        )
    finished = average(aws_s3, bucket, updates_prefix="updates/", output_key="drifted.safetensors")
    assert verify(bucket, bucket, "drifted.safetensors").difference is None
    attempts = finished.document["attempts"]
    assert len({a["shard"] for a in attempts}) == 4
    assert all(a["memory_cap"] for a in attempts)


@pytest.mark.soak
def test_mean_of_identical_published_files_is_unchanged(aws_s3, checkpoint):
    original = safetensors.numpy.load_file(checkpoint)
    bucket = aws_s3.create_bucket("checkpoint")
    for client in range(3):
        bucket.put(f"same/{client}.safetensors", checkpoint.read_bytes())
    average(
        aws_s3,
        bucket,
        updates_prefix="same/",
        output_key="same.safetensors",
        aggregation_weighting="Uniform",
    )
    info = bucket.stat("same.safetensors")
    unchanged = safetensors.numpy.load(bucket.read(info.key, 0, info.size, info.etag))
    assert sorted(unchanged) == sorted(original)
    for name, values in original.items():
        assert unchanged[name].tobytes() == values.tobytes(), name


def test_multi_file_checkpoint_round_trip(aws_s3, tmp_path):
    """Uses the layout of transformers. The client verifies the output against the manifest."""
    bucket = aws_s3.create_bucket("several")
    models = [tensors(i, 6_000_000) for i in range(2)]  # one of the files has several parts
    for i, values in enumerate(models):
        upload_checkpoint(bucket, f"{i}", values, prefix="updates/")
    key = "model/model.safetensors.index.json"
    finished = average(
        aws_s3,
        bucket,
        updates_prefix="updates/",
        output={"bucket": bucket.name, "key": key, "split": "AsUpdates"},
    )
    assert verify(bucket, bucket, key).difference is None
    assert all(attempt["memory_cap"] for attempt in finished.document["attempts"])
    keys = aws_s3.access_key, aws_s3.secret_key
    store = Store(aws_s3.endpoint, bucket.name, *keys)
    assert download(store, key, tmp_path / "model").checked == "sha256"
    got = {}
    for file in (tmp_path / "model").glob("*.safetensors"):
        got |= safetensors.numpy.load_file(file)
    for name, values in mean([(values, 10) for values in models]).items():
        assert got[name].tobytes() == values.tobytes(), name


def average(aws_s3, bucket, **changes):
    document = manifest(**changes)
    document["spec"]["store"]["endpoint"] = aws_s3.endpoint
    document["spec"]["updates"]["bucket"] = document["spec"]["output"]["bucket"] = bucket.name
    document["spec"]["function"] = {"memoryMiB": 128, "shards": 4, "maxConcurrency": 2}
    spec = parse_round(document)
    finished = asyncio.run(
        RoundDriver(
            Round(spec, "uid", bucket, bucket, RoundOptions(started=time.time(), wait=False)),
            LocalPlatform(),
        ).run()
    )
    assert finished.succeeded, finished
    return finished

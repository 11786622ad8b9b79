"""Run a compressed series under AWS's emulator, on a store that enforces the rules of AWS S3."""

import json
import subprocess
import sys
import uuid

import pytest
from support.compressed_series import (
    CLIENTS,
    MODEL,
    POINTER,
    ROUNDS,
    put_initial_model,
    train_and_check,
)
from support.lambda_front import LambdaFront
from support.strict_s3 import AWS, StrictS3

from gradsharding.client import Store

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(240),
    pytest.mark.xdist_group("lambda-package"),
]

NAME = "gradsharding-test"


@pytest.fixture
def bucket(seaweedfs):
    made = seaweedfs.create_bucket(f"lambda-{uuid.uuid4().hex[:8]}")
    yield made
    seaweedfs.remove_bucket(made.name)


def series(bucket, endpoint, compression, rows):
    counts = {"minCount": CLIENTS, "maxCount": CLIENTS}
    template = {
        "store": {"endpoint": endpoint},
        "updates": {"bucket": bucket.name, "prefix": "training/{round}/updates/"} | counts,
        "aggregation": {"method": "FedAdam"},
        "output": {"bucket": bucket.name, "key": MODEL},
        "function": {
            "platform": "Lambda",
            "timeoutSeconds": 60,
            "maxConcurrency": 2,
            "lambda": {"functionName": NAME, "region": "eu-west-1"},
        },
    }
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationSeries",
        "metadata": {"name": "compressed"},
        "spec": {
            "rounds": ROUNDS,
            "compression": compression,
            "initialModel": {"key": put_initial_model(bucket, rows)},
            "pointer": {"bucket": bucket.name, "key": POINTER},
            "template": template,
        },
    }


@pytest.mark.parametrize(
    ("compression", "rows", "min_parts"), [("Int4", 11_000, 2), ("Int1", 1_000, 1)]
)
def test_clients_rebuild_each_model_from_its_patch(
    seaweedfs, bucket, task_root, tmp_path, compression, rows, min_parts
):
    """FedAdam with Int4 and a patch of several parts nearly fills the default memory."""
    file, function = tmp_path / "series.yaml", tmp_path / "function"
    function.mkdir()
    with (
        StrictS3(seaweedfs.endpoint, AWS, secret_key=seaweedfs.secret_key) as aws,
        LambdaFront(task_root, function, name=NAME, origins=[aws.endpoint]) as front,
    ):
        file.write_text(json.dumps(series(bucket, aws.endpoint, compression, rows)))
        variables = {
            "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
            "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
            "AWS_ENDPOINT_URL_LAMBDA": front.url,
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        command = [sys.executable, "-m", "gradsharding", "run", file, "--platform", "lambda"]
        with subprocess.Popen(command, env=variables) as runner:
            try:
                store = Store(aws.endpoint, bucket.name, seaweedfs.access_key, seaweedfs.secret_key)
                train_and_check(store, bucket, tmp_path, compression)
                assert runner.wait(30) == 0
            finally:
                runner.kill()
    assert front.calls >= ROUNDS
    manifest = json.loads(bucket.get(f"{MODEL.format(round=ROUNDS)}.manifest.json"))
    assert len(manifest["patch"]["parts"]) >= min_parts

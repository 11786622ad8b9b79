"""Unmask a sum with the deployed package, under AWS's emulator and the rules of AWS S3."""

import json

import numpy as np
import pytest
import safetensors.numpy
from support.lambda_front import LambdaFront
from support.memory_store import MemoryStore
from support.round_kit import document, parse_round
from support.secure_kit import make_roster
from support.secure_rounds import BASE, Coordinator, Sites, resource
from support.strict_s3 import AWS, StrictS3

from gradsharding._shared.secure.phases import Phase
from gradsharding.cli import main
from gradsharding.cli.wiring import Wiring

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(240),
    pytest.mark.xdist_group("lambda-package"),
]

NAME, SHARDS = "gradsharding-test", 2


def enlarge(sites):
    """Add a tensor of 16 MB, so that each function has parts to stream."""
    random = np.random.default_rng(0)
    for values in (sites.base, *sites.deltas.values()):
        values["large.weight"] = random.random((4000, 1000), np.float32)
    sites.bucket.put(BASE, safetensors.numpy.save(sites.base))


def test_smallest_function_removes_masks_of_dropout(task_root, tmp_path, monkeypatch, capsys):
    roster = make_roster("abcd", weights={"a": 5, "b": 2})
    function = {"platform": "Lambda", "memoryMiB": 128, "shards": SHARDS, "timeoutSeconds": 60}
    function["lambda"] = {"functionName": NAME, "region": "eu-west-1"}
    round_, file = resource(roster, function=function), tmp_path / "round.yaml"
    file.write_text(json.dumps(round_))
    with (
        MemoryStore() as store,
        StrictS3(store.origin, AWS) as aws,
        LambdaFront(task_root, tmp_path, name=NAME, memory_mb=128, origins=[aws.endpoint]) as front,
    ):
        store.origin = aws.endpoint
        bucket = store.bucket("federation")
        sites = Sites(bucket, roster, dropouts={"c": Phase.UPDATE})
        enlarge(sites)
        # This coordinator's clock skips the wait for the dropout. The command resumes after it.
        Coordinator(bucket, parse_round(round_)).run(sites, until=Phase.REVEAL)
        sites.act()
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "x")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "x")
        monkeypatch.setenv("AWS_ENDPOINT_URL_LAMBDA", front.url)
        wiring = Wiring(open_buckets=lambda *_: (bucket, bucket))
        assert main(["run", str(file), "--platform", "lambda", "--json"], wiring) == 0
        result = json.loads(capsys.readouterr().out)
        assert result["shards"] == {"total": SHARDS, "succeeded": SHARDS, "retried": 0}
        assert main(["verify", str(file)], wiring) == 0
        sites.assert_mean_of("abd")
        manifest = document(bucket)
    assert manifest["secure"]["absent"] == {"Update": ["c"]}
    assert {attempt["platform"] for attempt in manifest["attempts"]} == {"lambda"}

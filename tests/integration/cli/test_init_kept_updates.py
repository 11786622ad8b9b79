"""Repeating ``init`` in a fresh folder never makes ``run`` delete updates that the user has kept."""

import json
import uuid
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

from gradsharding import sdk

FILE = Path("series.yaml")
BODY = safetensors.numpy.save({"w": np.ones(4, np.float32)}, {"num_examples": "1"})
UPDATES = [f"s/{number}/updates/a.safetensors" for number in (1, 2)]


@pytest.fixture
def bucket(seaweedfs, monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    monkeypatch.setenv("AWS_ENDPOINT_URL", seaweedfs.endpoint)
    monkeypatch.chdir(tmp_path)
    Path("first.safetensors").write_bytes(BODY)
    bucket = seaweedfs.create_bucket(f"kept-{uuid.uuid4().hex[:12]}")
    for key in UPDATES:
        bucket.put(key, BODY)
    yield bucket
    seaweedfs.remove_bucket(bucket.name)


@pytest.fixture
def init(bucket, command):
    def run(keep):
        options = ("--clients", "1", "--rounds", "2", "--keep-updates", keep, "--json")
        status, out, err = command("init", "first.safetensors", f"s3://{bucket.name}/s/", *options)
        assert status == 0, err
        return FILE.read_text(), [warning["code"] for warning in json.loads(out)["warnings"]]

    return run


def test_kept_updates_stay(bucket, init):
    text, _ = init("all")
    sdk.run_series(FILE)
    FILE.unlink()
    for _ in range(2):
        assert init("1") == (text, ["UpdatesKept"])
    sdk.run_series(FILE)
    assert all(map(bucket.stat, UPDATES))


def test_leftover_update_does_not_change_the_file(bucket, init):
    first = init("1")
    sdk.run_series(FILE)
    assert bucket.stat(UPDATES[0]) is None
    bucket.put(UPDATES[0], BODY)
    FILE.unlink()
    assert init("1") == first

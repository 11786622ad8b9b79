"""Test the adapter on a Flower deployment: a SuperLink, two SuperNodes and ``flwr run``."""

import json
import os
import sys
from pathlib import Path

import numpy as np
import pytest
from support.address_check import guarded_path
from support.flower_deployment import FLOWER, ROOT, Deployment, marked

APP = Path(__file__).with_name("deployed")

pytestmark = [
    pytest.mark.framework,
    pytest.mark.skipif(not (FLOWER / "ready").exists(), reason="no Flower here: make flower"),
    pytest.mark.skipif(sys.platform != "linux", reason="its processes are found in /proc"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("seaweedfs"),
]


def test_two_rounds_on_two_nodes(seaweedfs, tmp_path):
    bucket = seaweedfs.create_bucket("flower-deployed")
    results = tmp_path / "results.json"
    environment = {
        **os.environ,
        "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
        "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
        "PYTHONPATH": guarded_path(ROOT / "operator", ROOT / "reducer_image"),
        "APP_ENDPOINT": seaweedfs.endpoint,
        "APP_BUCKET": bucket.name,
        "APP_COMMAND": str(ROOT / ".venv/bin/gradsharding"),
        "APP_RESULTS": str(results),
    }
    with Deployment(tmp_path, environment) as deployment:
        done = deployment.run(APP)
        assert results.exists(), f"{done.stdout[-4000:]}\n{done.stderr}\n{deployment.logs()}"
        report = json.loads(results.read_text())
    assert marked(deployment.mark) == []
    assert done.returncode == 0
    step = np.float32((1 * 10 + 2 * 17) / 27)
    for found, begun in zip(report["layers"], (np.zeros((3, 2)), np.ones(5)), strict=True):
        assert np.allclose(found, begun + 2 * step, rtol=0, atol=4 * 2.0**-23)
        assert np.shape(found) == begun.shape
    assert report["held"] == 2, "the result lacks the final model"
    assert report["metrics"]["2"] == pytest.approx({"node": 17 / 27})
    body = bucket.get(f"{report['key']}.manifest.json")
    assert sorted(one["weight"] for one in json.loads(body)["participants"]) == [10, 17]

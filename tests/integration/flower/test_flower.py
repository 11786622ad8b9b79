"""Test the Flower adapter with three clients in the server app's process, and a real store.

``make flower`` creates Flower's environment and runs these tests.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import numpy as np
import pytest
from support.address_check import guarded_path

ROOT = Path(__file__).parents[3]
FLOWER = ROOT / ".venv-flower"
pytestmark = [
    pytest.mark.framework,
    pytest.mark.skipif(not (FLOWER / "ready").exists(), reason="no Flower here: make flower"),
    pytest.mark.timeout(1000),
    pytest.mark.xdist_group("seaweedfs"),
]


@pytest.fixture(scope="module")
def bucket(seaweedfs):
    return seaweedfs.create_bucket("flower-apps")


@pytest.fixture(scope="module")
def report(seaweedfs, bucket, tmp_path_factory):
    """The results that the server app wrote, and its log."""
    results = tmp_path_factory.mktemp("flower") / "results.json"
    environment = {
        **os.environ,
        "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
        "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
        "PYTHONPATH": guarded_path(ROOT / "operator", ROOT / "reducer_image"),
        "FLWR_TELEMETRY_ENABLED": "0",
    }
    program = Path(__file__).with_name("flower_app.py")
    done = subprocess.run(
        [
            FLOWER / "bin/python",
            program,
            seaweedfs.endpoint,
            bucket.name,
            ROOT / ".venv/bin/gradsharding",
            results,
        ],
        env=environment,
        capture_output=True,
        text=True,
        timeout=900,
    )
    assert done.returncode == 0, done.stderr[-8000:]
    return json.loads(results.read_text()) | {"log": done.stderr}


def manifest(bucket, key):
    name = f"{key}.manifest.json"
    info = bucket.stat(name)
    return json.loads(bucket.read(name, 0, info.size, info.etag))


def same(one, other):
    """Compare within Flower's float32 rounding: three values of up to 4, over two rounds."""
    return len(one) == len(other) and all(
        np.shape(a) == np.shape(b) and np.allclose(a, b, rtol=0, atol=2 * 3 * 4 * 2.0**-23)
        for a, b in zip(one, other, strict=True)
    )


def test_model_matches_flower_fedavg(report):
    assert same(report["stored"]["layers"], report["plain"]["layers"])
    assert len(report["stored"]["layers"]) == 12


def test_metrics_match_flower_fedavg(report):
    for kind in ("train", "evaluate", "server"):
        ours, theirs = report["stored"][kind], report["plain"][kind]
        assert set(ours) == set(theirs)
        for number, metrics in theirs.items():
            assert ours[number] == pytest.approx(metrics, rel=1e-5)
    assert set(report["stored"]["evaluate"]) == {"1", "2"}
    assert set(report["stored"]["server"]) == {"0", "1", "2"}


@pytest.mark.parametrize("run", ["stored", "adam"])
def test_result_has_the_model_for_the_app_to_save(report, run):
    assert report[run]["held"] == 12


def test_server_that_never_held_a_model_warns_of_its_empty_result(report):
    assert report["untrained"]["held"] == 0
    (warning,) = re.findall(r"result\.arrays.*", report["log"])
    assert report["untrained"]["key"] in warning


@pytest.mark.parametrize("run", ["stored", "lossy"])
def test_stored_updates_count_with_or_without_a_reply(report, bucket, run):
    document = manifest(bucket, report[run]["key"])
    assert sorted(one["weight"] for one in document["participants"]) == [10, 17, 24]


def test_should_stop_ends_the_run_with_that_rounds_model(report):
    assert list(report["stopped"]["train"]) == ["1", "2"]
    np.testing.assert_allclose(report["stopped"]["layers"][0], report["stored"]["layers"][0])


def test_update_with_nan_is_excluded(report, bucket):
    document = manifest(bucket, report["spoiled"]["key"])
    assert [len(document[name]) for name in ("participants", "excluded")] == [2, 1]
    assert f"excluded {document['excluded'][0]['key']!r}" in report["log"]
    assert all(np.isfinite(layer).all() for layer in report["spoiled"]["layers"])
    assert all(np.isfinite(one["loss"]) for one in report["spoiled"]["train"].values())


def test_clients_may_send_a_subset_of_arrays(report):
    """As with private layers, the next round continues with the arrays that were sent."""
    assert len(report["partial"]["layers"]) == 11
    assert set(report["partial"]["train"]) == {"1", "2"}


def test_fractional_weight_is_rejected_and_logged(report, bucket):
    document = manifest(bucket, report["halved"]["key"])
    assert sorted(one["weight"] for one in document["participants"]) == [10, 24]
    assert re.search(r"'num-examples'.*17\.5", report["log"])


def test_optimizer_resumes_from_stored_model(report, bucket):
    document = manifest(bucket, report["adam"]["key"])
    assert document["method"]["name"] == "FedAdam"
    assert report["adam"]["server"]["0"] == report["stored"]["server"]["2"]
    assert [np.shape(one) for one in report["adam"]["layers"]] == [
        np.shape(one) for one in report["stored"]["layers"]
    ]
    assert not same(report["adam"]["layers"], report["stored"]["layers"])


def test_run_that_only_evaluates_keeps_the_model(report):
    assert report["untrained"]["key"] == report["stored"]["key"]
    assert set(report["untrained"]["evaluate"]) == {"1"}


@pytest.mark.parametrize(
    ("run", "cause"),
    [("mute", "this client fails"), ("silent", "0 usable"), ("legacy", "NumPyClient")],
)
def test_round_fails_if_every_client_fails(report, run, cause):
    reason, message = report[run]
    assert reason == "QuorumNotMet"
    assert cause in message


def test_legacy_server_is_rejected(report):
    assert "server_fn" in report["legacy server"]


def test_failed_round_raises_its_reason(report):
    reason, message = report["failed"]
    assert reason == "QuorumNotMet"
    assert "minCount" in message


def test_strategy_starts_once_from_exactly_one_model(report):
    again, without = report["refused"]
    assert f"initial_model={report['untrained']['key']!r}" in again
    assert "initial_arrays" in without

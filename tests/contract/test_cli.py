"""The CLI in real subprocesses, with SeaweedFS and memory-capped local reducers."""

import json
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.command_runs import MAIN, RUN, values
from support.round_kit import mean
from support.sweeps import soak

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding_reducer import kernels

STUCK = """
from gradsharding._coordinator.platforms.local import platform as local

class Stuck(local.LocalPlatform):
    def __init__(self, **options):
        hang = "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); time.sleep(600)"
        super().__init__((sys.executable, "-I", "-S", "-c", hang), **options)

local.LocalPlatform = Stuck
"""


@pytest.fixture
def desk(desk):
    for i in range(3):
        desk.updates.append((values(i), 10 + i))
        desk.upload(i, *desk.updates[i])
    return desk


@pytest.mark.soak  # The guides' tests run a round with the CLI.
def test_round_end_to_end(desk):
    bad = values(3)
    bad["half"][500] = np.nan
    desk.upload(3, bad, 13)
    status, out, err = desk.run("run", str(desk.file), "--no-wait", "--json")
    assert status == 0, err
    first = json.loads(out)
    assert first["reason"] == "Succeeded"
    (excluded,) = first["updates"]["excluded"]
    assert excluded["key"] == "updates/3.safetensors"
    assert "'half'" in excluded["reason"]
    assert first["shards"] == {"total": 2, "succeeded": 2, "retried": 0}
    assert 30e6 < first["max_reducer_rss_bytes"] <= 128 << 20
    assert first["kernels"] == kernels.name()
    output = safetensors.numpy.load(desk.bucket.get("model.safetensors"))
    for name, expected in mean(desk.updates).items():
        assert output[name].tobytes() == expected.tobytes(), name

    status, out, err = desk.call("run", str(desk.file))
    assert status == 0, err
    assert "AlreadyCommitted" in out
    assert f"{desk.name}/model.safetensors" in out

    status, out, err = desk.call("verify", str(desk.file))
    assert status == 0, err
    body = bytearray(desk.bucket.get("model.safetensors"))
    body[-1_000_000] ^= 0x40
    desk.bucket.put("model.safetensors", bytes(body))
    status, _, err = desk.call("verify", str(desk.file))
    assert status == 3
    assert "'weight' at [" in err

    desk.upload(1, values(9), 11)
    status, _, err = desk.call("run", str(desk.file))
    assert status == 3
    assert "OutputExists" in err


def test_wrong_credentials_are_rejected(desk):
    status, _, err = desk.run("run", str(desk.file), AWS_SECRET_ACCESS_KEY="wrong")
    assert status == 4
    assert err.startswith("error: ")
    assert "SignatureDoesNotMatch" in err
    status, _, err = desk.call("plan", str(desk.file), AWS_ACCESS_KEY_ID="NOBODY")
    assert status == 4


def wait_for_line(stream, words):
    """Read until a line contains ``words``. The test's timeout limits the wait."""
    seen = ""
    for line in stream:
        seen += line
        if words in line:
            return seen
    raise AssertionError(seen)


def children(pid):
    """Return the running children of a process."""
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()


def stuck(pid, count=2):
    """Wait until ``count`` children ignore SIGTERM, and return them."""
    deadline = time.monotonic() + 120
    while True:
        started = children(pid)
        found = [child for child in started if ignores(child, signal.SIGTERM)]
        if len(found) >= count:
            return found
        assert time.monotonic() < deadline, started
        time.sleep(0.05)


def ignores(pid, number):
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False  # The process has exited.
    ignored = next(line for line in status.splitlines() if line.startswith("SigIgn:"))
    return bool(int(ignored.split()[1], 16) >> (number - 1) & 1)


@pytest.mark.parametrize(
    "number", [pytest.param(signal.SIGINT, marks=pytest.mark.soak), signal.SIGTERM]
)
def test_round_resumes_after_interrupt_while_reducing(desk, number):
    with desk.start("run", str(desk.file), "--no-wait", "--json", before=STUCK) as process:
        wait_for_line(process.stderr, "averaging 3 updates")
        reducers = stuck(process.pid)
        process.send_signal(number)
        out, err = process.communicate(timeout=120)
    assert process.returncode == 130
    assert json.loads(out)["reason"] == "Interrupted"
    assert err.splitlines()[-1].startswith("interrupted: run ")
    assert "Traceback" not in err
    assert not [pid for pid in reducers if Path(f"/proc/{pid}").exists()]
    (plan,) = [
        info
        for info in desk.bucket.list("model.safetensors.round/")
        if info.key.endswith("plan.json")
    ]
    assert len(desk.bucket.list_uploads("model.safetensors")) == 1

    status, out, err = desk.call("run", str(desk.file), "--no-wait", "--json")
    assert status == 0, err
    assert json.loads(out)["plan"]["revision"] == 1
    manifest = json.loads(desk.bucket.get("model.safetensors.manifest.json"))
    assert plan.key.split("/")[1] == manifest["round"]
    assert [info.key for info in desk.bucket.list("model.safetensors")] == [
        "model.safetensors", "model.safetensors.manifest.json", "model.safetensors.views/.view"
    ]  # fmt: skip


def test_interrupted_while_collecting(desk):
    with desk.start("run", str(desk.file)) as process:
        wait_for_line(process.stderr, "3 of at least 2")
        process.send_signal(signal.SIGINT)
        _, err = process.communicate(timeout=120)
    assert process.returncode == 130
    assert err.splitlines()[-1].startswith("interrupted: run ")
    assert list(desk.bucket.list("model.safetensors")) == []


def test_second_interrupt_exits_immediately(desk):
    with desk.start("run", str(desk.file), "--no-wait", before=STUCK) as process:
        wait_for_line(process.stderr, "averaging 3 updates")
        stuck(process.pid)
        process.send_signal(signal.SIGINT)
        wait_for_line(process.stderr, "Ctrl-C again")
        process.send_signal(signal.SIGINT)
        _, err = process.communicate(timeout=120)
    assert process.returncode == 130
    assert err == ""


@pytest.mark.parametrize(
    ("number", "as_json"), [soak(signal.SIGINT, True), (signal.SIGTERM, False)]
)
def test_store_serves_until_signal(tmp_path, number, as_json):
    command = [
        sys.executable,
        "-c",
        MAIN + RUN,
        "store",
        "--dir",
        str(tmp_path / "s3"),
        "--bucket",
        "one",
        "--bucket",
        "two",
    ]
    with subprocess.Popen(
        [*command, *["--json"] * as_json], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        if as_json:
            printed = json.loads(process.stdout.readline())
            assert set(printed) == {"endpoint", "access_key", "secret_key", "region"}
            keys = static(printed["access_key"], printed["secret_key"])
        else:
            lines = [process.stdout.readline() for _ in range(5)]
            printed = dict(
                line.removeprefix("export ").strip().split("=")
                for line in lines
                if line.startswith("export ")
            )
            printed |= {"endpoint": printed["AWS_ENDPOINT_URL"], "region": printed["AWS_REGION"]}
            keys = static(printed["AWS_ACCESS_KEY_ID"], printed["AWS_SECRET_ACCESS_KEY"])
        for name in ("one", "two"):
            bucket = S3Bucket.connect(printed["endpoint"], name, printed["region"], keys)
            bucket.put("key", b"body")
            assert bucket.get("key") == b"body"
        started = children(process.pid)
        assert started
        process.send_signal(number)
        out, err = process.communicate(timeout=120)
    assert (process.returncode, out) == (0, "")
    assert "Traceback" not in err
    assert not [pid for pid in started if Path(f"/proc/{pid}").exists()]


def test_store_rejects_port_in_use(seaweedfs, tmp_path):
    port = seaweedfs.endpoint.rpartition(":")[2]
    command = [
        sys.executable,
        "-c",
        MAIN + RUN,
        "store",
        "--dir",
        str(tmp_path),
        "--port",
        port,
        "--json",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, json.loads(done.stdout)["reason"]) == (4, "StoreRefused")
    assert "--port" in done.stderr

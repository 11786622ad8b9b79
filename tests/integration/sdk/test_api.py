"""The public functions, with a real store and real reducer processes."""

import asyncio
import dataclasses
import json
import os
import re
import signal
import socket
import stat
import threading
from contextlib import suppress
from pathlib import Path
from types import MappingProxyType

import numpy as np
import pytest
import safetensors.numpy
from support.dead_proxy import dead_proxy
from support.doc_pages import text
from support.round_kit import OUTPUT, PREFIX, mean, tensors, upload
from support.series_kit import fill, pointer

from gradsharding import sdk
from gradsharding._tools.session.arguments import VARIABLE
from gradsharding.api.pointer import SeriesState
from gradsharding.client import UrlSet
from gradsharding.errors import ResourceError, RoundFailed, StoreRefused

__all__ = ["dead_proxy"]

KEYS = (f"{PREFIX}0.safetensors", f"{PREFIX}1.safetensors")
NOISY = {
    "weighting": "Uniform",
    "base": {"key": "round/base.safetensors"},
    "clipping": {"maxNorm": 1.5},
    "noise": {"multiplier": 1.0},
}


def write(folder, resource):
    file = folder / "resource.yaml"
    file.write_text(json.dumps(resource))
    return file


def assert_output_is_mean(bucket, updates):
    output = safetensors.numpy.load(bucket.get(OUTPUT))
    for name, expected in mean(updates).items():
        assert output[name].tobytes() == expected.tobytes()


def test_run_round_in_running_loop(bucket, round_resource, updates, tmp_path, capfd):
    bucket.put(f"{PREFIX}0-bad.safetensors", b"not a model")
    events, observed = [], set()

    def progress(event):
        events.append(event)
        observed.add((threading.current_thread(), signal.getsignal(signal.SIGINT)))

    async def cell():
        expected = threading.current_thread(), signal.getsignal(signal.SIGINT)
        return sdk.run_round(round_resource, progress=progress), expected

    result, expected = asyncio.run(cell())

    assert_output_is_mean(bucket, updates)
    stored = bucket.stat(OUTPUT)
    assert (result.succeeded, result.reason, result.round) == (True, "Succeeded", None)
    assert (result.bucket, result.key) == (bucket.name, OUTPUT)
    assert (result.etag, result.size) == (stored.etag, stored.size)
    assert result.participants == KEYS
    assert list(result.rejected) == [f"{PREFIX}0-bad.safetensors"]
    assert observed == {expected}
    assert "Reducing" in [event.phase for event in events]
    last = events[-1]
    assert last.updates == 2
    assert last.bytes_done == last.bytes_total == result.to_dict()["bytes_read"]
    assert last.shards_done == last.shards_total > 0
    assert capfd.readouterr() == ("", "")
    with pytest.raises(dataclasses.FrozenInstanceError):
        result.key = "other"

    file, reads = write(tmp_path, round_resource), []
    assert sdk.run_round(file).manifest == result.manifest
    verified = sdk.verify_round(str(file), progress=lambda *counts: reads.append(counts))
    assert (verified.succeeded, verified.difference, verified.participants) == (True, None, 2)
    assert reads[-1][0] == reads[-1][1] > 0

    bucket.delete([KEYS[1]])
    with pytest.raises(RoundFailed, match=KEYS[1]) as raised:
        sdk.verify_round(round_resource)
    assert raised.value.reason == "UpdateGone"


def reducer_pids():
    """Return the PIDs of the reducers that this process has started."""
    pids = []
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has exited
            parent = int((folder / "stat").read_text().rpartition(")")[2].split()[1])
            if (
                parent == os.getpid()
                and b"\0-m\0gradsharding_reducer" in (folder / "cmdline").read_bytes()
            ):
                pids.append(int(folder.name))
    return pids


def test_interrupt_stops_reducers_and_round_resumes(bucket, round_resource, updates):
    reducers = []

    def interrupt(event):
        if event.phase == "Reducing":
            while not reducers and bucket.stat(OUTPUT) is None:
                reducers.extend(reducer_pids())
            os.kill(reducers[0], signal.SIGSTOP)  # it must not finish by itself
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        sdk.run_round(round_resource, progress=interrupt)

    assert not Path(f"/proc/{reducers[0]}").exists()
    assert "gradsharding-sdk" not in [thread.name for thread in threading.enumerate()]
    assert bucket.stat(OUTPUT) is None
    assert any(info.key.endswith("/plan.json") for info in bucket.list(OUTPUT))
    assert sdk.run_round(round_resource).succeeded
    assert_output_is_mean(bucket, updates)


def test_failed_round_raises_unless_unchecked(bucket, round_resource):
    upload(bucket, "0.safetensors", tensors(1))
    with pytest.raises(RoundFailed) as raised:
        sdk.run_round(round_resource, wait=False)
    assert raised.value.reason == "QuorumNotMet"
    result = sdk.run_round(round_resource, wait=False, check=False)
    assert (result.succeeded, result.reason, result.etag) == (False, "QuorumNotMet", None)


def test_noise_secret_and_output_key(bucket, round_resource, updates, monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)
    upload(bucket, "base.safetensors", tensors(0), prefix="round/")
    round_resource["spec"]["aggregation"] = NOISY
    options = {"output_key": "round/noisy.safetensors"}
    with pytest.raises(ResourceError, match=VARIABLE):
        sdk.run_round(round_resource, **options)
    with pytest.raises(ResourceError, match=r"noise_secret.* 5 characters"):
        sdk.run_round(round_resource, noise_secret="short", **options)
    result = sdk.run_round(round_resource, noise_secret="s" * 64, **options)
    assert (result.key, bucket.stat(OUTPUT)) == (options["output_key"], None)
    assert sdk.verify_round(round_resource, noise_secret="s" * 64, **options).succeeded


def test_plan_round_writes_nothing(seaweedfs, bucket, round_resource, updates, tmp_path):
    with socket.socket() as closed:  # bound but not listening
        closed.bind(("127.0.0.1", 0))
        round_resource["spec"]["store"]["endpoint"] = f"http://127.0.0.1:{closed.getsockname()[1]}"
        plan = sdk.plan_round(
            MappingProxyType(round_resource), compare=True, endpoint=seaweedfs.endpoint
        )
    assert plan.has_quorum
    assert (plan.participants, plan.rejected) == (dict(zip(KEYS, (10, 30), strict=True)), {})
    assert plan.bytes_to_read == 2 * sum(array.nbytes for array in tensors(1).values())
    assert 0 < plan.predicted_peak_bytes <= 128 << 20
    assert plan.estimate is None
    assert len({row.memory_mib for row in plan.comparison}) > 1
    assert plan.to_dict()["shards"] == {"total": plan.shards}
    assert tuple(info.key for info in bucket.list("")) == KEYS

    bucket.delete([KEYS[1]])
    file = write(tmp_path, round_resource)
    assert not sdk.plan_round(file, endpoint=seaweedfs.endpoint).has_quorum


def test_run_series_stops_at_failure_and_resumes(bucket, series_resource, tmp_path, capfd):
    fill(bucket, rounds=(1, 2), spoil=[2])
    series_resource["spec"]["template"]["aggregation"]["invalidUpdatePolicy"] = "Fail"
    attempts, events = [], []

    async def cell():
        return sdk.run_series(series_resource, progress=events.append, on_round=attempts.append)

    with pytest.raises(RoundFailed, match="round 2") as raised:
        asyncio.run(cell())
    assert raised.value.reason == "InvalidUpdate"
    assert [(one.round, one.succeeded) for one in attempts] == [(1, True), (2, False)]
    assert list(dict.fromkeys(event.round for event in events)) == [1, 2]
    assert pointer(bucket).state is SeriesState.FAILED

    upload(bucket, "1.safetensors", tensors(21), prefix="digits/2/updates/")
    result = sdk.run_series(write(tmp_path, series_resource))
    assert (result.succeeded, result.completed, result.failed_round) == (True, 2, None)
    assert [one.round for one in result.rounds] == [2]
    assert result.key == pointer(bucket).model.key == "digits/2/model.safetensors"
    assert pointer(bucket).state is SeriesState.FINISHED

    report = sdk.report_series(series_resource)
    assert (report.state, report.model) == ("Finished", result.key)
    assert [(one.round, one.used) for one in report.rounds] == [(1, 3), (2, 3)]
    assert sdk.verify_round(series_resource).round == 2
    verified = sdk.verify_round(series_resource, round_number=1)
    assert (verified.succeeded, verified.key) == (True, "digits/1/model.safetensors")
    plan = sdk.plan_round(series_resource, round_number=1)
    assert (plan.round, plan.has_quorum) == (1, True)
    assert capfd.readouterr() == ("", "")


def test_series_keeps_its_reducer_between_rounds(bucket, series_resource):
    fill(bucket, rounds=(1, 2))
    assert sdk.run_series(series_resource).succeeded
    manifests = [bucket.get(f"digits/{n}/model.safetensors.manifest.json") for n in (1, 2)]
    first, second = (json.loads(body)["attempts"][0]["request_id"] for body in manifests)
    assert first == second
    assert not Path("/proc", first.removeprefix("pid ")).exists()


@pytest.mark.soak  # The tests of `doctor` cover failed checks.
def test_check_store_reports_failed_check(seaweedfs, bucket, series_resource):
    bucket.put("digits/latest.json", b"{}")
    seen = []
    report = sdk.check_store(series_resource, progress=seen.append)
    assert (report.succeeded, report.bucket) == (False, bucket.name)
    assert report.checks == tuple(seen)
    [failure] = report.failures
    assert (failure.name, failure.required) == ("pointer", True)
    assert "digits/latest.json" in failure.detail
    skipped = {one.name for one in report.checks if one.passed is None}
    assert skipped == {"updates", "versions", "site-upload", "site-time-limit"}
    assert [info.key for info in bucket.list("")] == ["digits/latest.json"]


def test_check_store_rejects_missing_bucket(seaweedfs, credentials):
    with pytest.raises(StoreRefused, match="no-such-bucket"):
        sdk.check_store(seaweedfs.endpoint, bucket="no-such-bucket")


def test_issue_urls_writes_private_files(series_resource, tmp_path):
    issued = sdk.issue_urls(
        write(tmp_path, series_resource),
        iter(["a", "b"]),
        rounds=(2, 2),
        up_to="100MB",
        directory=str(tmp_path / "urls"),
    )
    for name in "ab":
        [update] = issued.sets[name].updates
        assert (update.round, update.key) == (2, f"digits/2/updates/{name}.safetensors")
        assert len(update.multipart.parts) * update.multipart.part_bytes >= 10**8
        assert UrlSet.read(issued.files[name]) == issued.sets[name]
        assert stat.S_IMODE(issued.files[name].stat().st_mode) == 0o600
    assert issued.expires == issued.sets["a"].expires
    assert "Signature" not in repr(issued)


@pytest.mark.usefixtures("dead_proxy")
def test_issue_urls_for_prefix_and_round(bucket, round_resource):
    for target, model in ((f"s3://{bucket.name}/{PREFIX}", None), (round_resource, OUTPUT)):
        issued = sdk.issue_urls(target, ["a"], public_endpoint="https://s3.example.org")
        urls = issued.sets["a"]
        assert urls.updates[0].put.startswith(f"https://s3.example.org/{bucket.name}/{PREFIX}a.")
        assert (urls.model and urls.model.key, issued.files) == (model, {})


def test_guide_runs_as_written(bucket, tmp_path, monkeypatch):
    _, statistics = text("../examples/recipes/README.md").split("## Collect statistics")
    page = text("guides/python.md") + statistics
    blocks = re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    monkeypatch.chdir(tmp_path)
    names = {}
    for block in blocks:
        exec(block.replace('"federation"', repr(bucket.name)), names)
    assert [client.result() for client in names["clients"]] == [None, None]
    final = safetensors.numpy.load(bucket.get("python/2/model.safetensors"))
    assert np.array_equal(final["weight"], np.full(1000, 3))
    assert names["report"].failures == ()
    ages = np.concatenate(names["data"])
    for name, expected in names["statistics"](ages).items():
        assert names["pooled"][name] == pytest.approx(expected, abs=1e-10)
    assert names["variance"] == pytest.approx(ages.var(), abs=1e-10)

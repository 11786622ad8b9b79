"""Run the deployed package under AWS's emulator and runtime client, through real boto3.

Needs aws-lambda-rie (LAMBDA_RIE or PATH) and permission to create memory cgroups.
"""

import asyncio
import json
import signal
import threading
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace

import pytest
from support.lambda_front import LambdaFront
from support.memory_store import MemoryStore
from support.ports import reserve_ports
from support.reducer.object_server import ObjectServer
from support.reducer.shards import make_shard
from support.round_kit import (
    OUTPUT,
    assert_mean,
    document,
    keys_under,
    make_round,
    manifest,
    spec,
    tensors,
    upload,
)
from support.sliced_rounds import ON_LAMBDA
from support.strict_s3 import AWS, StrictS3

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.aws_lambda.platform import PLAIN_BYTES, LambdaPlatform
from gradsharding._coordinator.platforms.aws_lambda.prices import measured_cost
from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    FunctionSpec,
    OutOfMemory,
    TimedOut,
)
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding.cli import main
from gradsharding.cli.wiring import Wiring
from gradsharding_reducer.task import Outcome

TUNING = Tuning(min_part=65536)

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(240),
    pytest.mark.xdist_group("lambda-package"),
]

SHARDS = 4


@pytest.fixture(autouse=True)
def aws(monkeypatch):
    for name, value in (
        ("ACCESS_KEY_ID", "x"),
        ("SECRET_ACCESS_KEY", "x"),
        ("REGION", "us-east-1"),
    ):
        monkeypatch.setenv(f"AWS_{name}", value)
    (closed,) = reserve_ports(1)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed}")  # Lambda must ignore it


class StrictObjectServer(ObjectServer):
    """An object server whose URLs lead through the rules of AWS S3."""

    def __enter__(self):
        super().__enter__()
        self._front = StrictS3(super().origin, AWS)
        return self

    def __exit__(self, *exc):
        self._front.__exit__(*exc)
        return super().__exit__(*exc)

    @property
    def origin(self):
        return self._front.endpoint


@contextmanager
def strict_memory_store(**options):
    """Yield a memory store whose URLs lead through the rules of AWS S3."""
    with MemoryStore(**options) as store, StrictS3(store.origin, AWS) as front:
        store.origin = front.endpoint
        yield store


@asynccontextmanager
async def prepared(front, origin, memory_mib=128, seconds=60):
    platform = LambdaPlatform(front.name, endpoint=front.url)
    try:
        await platform.prepare(FunctionSpec(memory_mib, seconds, SHARDS, SHARDS, (origin,)))
        yield platform
    finally:
        await platform.release()


def invoke(front, task, origin, **options):
    async def once():
        async with prepared(front, origin, **options) as platform:
            return await platform.invoke(task, 1)

    return asyncio.run(once())


def test_task_returns_result_and_billed_time(task_root, tmp_path):
    with (
        StrictObjectServer() as server,
        LambdaFront(task_root, tmp_path, memory_mb=128, origins=[server.origin]) as front,
    ):
        shard = make_shard(server, [("BF16", 50_000)], [1, 2], part_bytes=30_000)
        result = invoke(front, shard.task, server.origin)
        assert result.outcome is Outcome.DONE
        assert (
            b"".join(server.objects[f"part-{p.number}"] for p in shard.task.parts)
            == shard.header + shard.expected
        )
    assert result.runtime.platform == "lambda"
    assert result.runtime.memory_cap == "Lambda, 128 MB"
    assert result.runtime.billed_ms > 0
    assert result.peak_rss_bytes < 128 << 20


def test_task_over_256_kib_is_delivered(task_root, tmp_path):
    with (
        ObjectServer() as server,  # without the front, which would slow down 2,500 parts
        LambdaFront(task_root, tmp_path, origins=[server.origin]) as front,
    ):
        shard = make_shard(server, [("F32", 40_000)], [1, 2], part_bytes=64)
        assert len(shard.task.to_json()) > PLAIN_BYTES
        assert invoke(front, shard.task, server.origin).outcome is Outcome.DONE


def test_exceeding_cap_is_out_of_memory(task_root, tmp_path):
    with (
        StrictObjectServer() as server,
        LambdaFront(
            task_root, tmp_path, memory_mb=128, cap_mib=40, origins=[server.origin]
        ) as front,
    ):
        shard = make_shard(
            server, [("F32", 8_000_000)], [1], part_bytes=40_000_000, range_bytes=8 << 20
        )
        with pytest.raises(OutOfMemory, match=r"Runtime\.ExitError.*signal: killed") as caught:
            invoke(front, shard.task, server.origin)
    assert "secret" not in caught.value.detail
    assert caught.value.request_id


def test_cap_below_interpreter_size_is_out_of_memory(task_root, tmp_path):
    with (
        StrictObjectServer() as server,
        LambdaFront(task_root, tmp_path, cap_mib=8, origins=[server.origin]) as front,
    ):
        shard = make_shard(server, [("F32", 1000)], [1], part_bytes=4000)
        with pytest.raises(OutOfMemory, match="signal: killed"):
            invoke(front, shard.task, server.origin)


def test_stalled_function_times_out(task_root, tmp_path):
    def stall(method, path, nth):
        # A silent store would not do: the reducer reports that before its timeout.
        if "update" in path:
            front.kill(signal.SIGSTOP)

    with (
        StrictObjectServer(stall) as server,
        LambdaFront(task_root, tmp_path, timeout=8, origins=[server.origin]) as front,
    ):
        shard = make_shard(server, [("F32", 1000)], [1], part_bytes=4000)
        with pytest.raises(TimedOut, match="Task timed out after 8"):
            invoke(front, shard.task, server.origin, seconds=8)


def test_crash_is_function_failed(task_root, tmp_path):
    fronts = []

    def crash(method, path, nth):
        if "update" in path and fronts:
            fronts.pop().kill(signal.SIGSEGV)

    with (
        StrictObjectServer(crash) as server,
        LambdaFront(task_root, tmp_path, origins=[server.origin]) as front,
    ):
        fronts.append(front)
        shard = make_shard(server, [("F32", 1000)], [1], part_bytes=4000)
        with pytest.raises(FunctionFailed, match=r"Runtime\.ExitError.*segmentation fault"):
            invoke(front, shard.task, server.origin)
        assert (
            invoke(front, shard.task, server.origin).outcome is Outcome.DONE
        )  # in a fresh environment
    assert front.environments_started == 2


def test_round_survives_throttling_and_killed_environment(task_root, tmp_path):
    """Despite three 429s and a killed environment, the result matches the local platform's."""
    reading, fronts = threading.Lock(), []

    def kill_once(op, key):
        """Kill before any update is read; later, the victim might already have responded."""
        if op.startswith("http GET") and "updates" in key:
            with reading:
                if fronts:
                    fronts.pop().kill()

    updates = [(tensors(seed, 90_000), 10 + seed) for seed in range(3)]
    function = {"memoryMiB": 128, "shards": SHARDS, "maxConcurrency": SHARDS, "timeoutSeconds": 60}
    with strict_memory_store(min_part=65536, before=kill_once) as store:
        bucket = store.bucket("federation")
        for i, (values, examples) in enumerate(updates):
            upload(bucket, f"client-{i}.safetensors", values, examples)

        async def run(platform, key):
            round_ = make_round(
                bucket, uid=platform.name, wait=False, tuning=TUNING,
                spec=spec(function=function, output={"bucket": "federation", "key": key}),
            )  # fmt: skip
            return await RoundDriver(round_, platform).run()

        def refuse(number):
            return 429 if number in (1, 2, 5) else None

        with LambdaFront(
            task_root, tmp_path, memory_mb=128, origins=[bucket.origin], script=refuse
        ) as front:
            fronts.append(front)
            finished = asyncio.run(run(LambdaPlatform(front.name, endpoint=front.url), OUTPUT))
        assert finished.succeeded, finished
        assert front.most_at_once > 1
        assert_mean(bucket, updates)
        assert asyncio.run(run(LocalPlatform(), "round/local.safetensors")).succeeded
        on_local, on_lambda = (
            document(bucket, "round/local.safetensors.manifest.json"),
            document(bucket),
        )
        digests = [
            [part["sha256"] for part in manifest["parts"]][1:] for manifest in (on_local, on_lambda)
        ]
        assert digests[0] == digests[1]  # all but the first part, where the header names the plan
    outcomes = [attempt["outcome"] for attempt in on_lambda["attempts"]]
    assert outcomes.count("Throttled") == 3
    assert outcomes.count("OutOfMemory") == 1  # SIGKILL is what the kernel sends, too
    assert outcomes.count("Done") == SHARDS
    assert all(a["billed_ms"] > 0 for a in on_lambda["attempts"] if a["outcome"] == "Done")


def test_sliced_round_has_the_exact_mean_and_bills_every_slice(task_root, tmp_path):
    tuning = Tuning(min_part=65536, slices=3)
    updates = [(tensors(seed, 30_000), 10 + seed) for seed in range(3)]
    function = ON_LAMBDA | {"memoryMiB": 128, "maxConcurrency": 3, "timeoutSeconds": 60}
    with (
        strict_memory_store(min_part=65536) as store,
        LambdaFront(task_root, tmp_path, memory_mb=128, origins=[store.origin]) as front,
    ):
        bucket = store.bucket("federation")
        for i, (values, examples) in enumerate(updates):
            upload(bucket, f"client-{i}.safetensors", values, examples)
        round_ = make_round(
            bucket, wait=False, tuning=tuning, spec=spec(function=function), price=measured_cost
        )
        platform = LambdaPlatform(front.name, endpoint=front.url)
        finished = asyncio.run(RoundDriver(round_, platform).run())
        assert_mean(bucket, updates)
        assert not keys_under(bucket, f"{OUTPUT}.round/")
    assert finished.document["slices"] == 6
    assert finished.document["cost"]["calls"] == front.calls == 6 + 2
    assert finished.document["cost"]["estimated_calls"] == 0


S3_HOST = "s3.us-east-1.amazonaws.com"
S3_ON_LOOPBACK = f"""
import json
from gradsharding_reducer.entrypoints import aws_lambda

def handler(event, context):
    assert "gzip" not in event
    local = json.dumps(event).replace("{S3_HOST}", "127.0.0.1")
    return aws_lambda.handler(json.loads(local), context)
"""
"""A handler that sends the requests for S3 to our store, whose signatures do not cover the host."""


def test_default_on_s3_probes_the_quota_and_runs_more_than_16_functions(
    task_root, tmp_path, monkeypatch, capsys
):
    updates = [(tensors(seed, 160_000), 10 + seed) for seed in range(2)]
    function = ON_LAMBDA | {"memoryMiB": 128, "timeoutSeconds": 60}
    with strict_memory_store(min_part=65536) as store:
        s3 = store.origin.replace("127.0.0.1", S3_HOST)
        bucket = store.bucket("federation")
        for i, (values, examples) in enumerate(updates):
            upload(bucket, f"client-{i}.safetensors", values, examples)
        round_file = tmp_path / "round.yaml"
        round_file.write_text(json.dumps(manifest(store={"publicEndpoint": s3}, function=function)))
        wiring = Wiring(open_buckets=lambda *_: (bucket, bucket), tuning=replace(TUNING, slices=2))
        with LambdaFront(
            task_root,
            tmp_path,
            memory_mb=128,
            origins=[s3, store.origin],
            handler="s3_on_loopback.handler",
        ) as front:
            (tmp_path / "ric/s3_on_loopback.py").write_text(S3_ON_LOOPBACK)
            monkeypatch.setenv("AWS_ENDPOINT_URL_LAMBDA", front.url)
            arguments = ["run", str(round_file), "--platform", "lambda", "--no-wait", "--json"]
            assert main(arguments, wiring) == 0
        assert_mean(bucket, updates)
        cost = document(bucket)["cost"]
    shards = json.loads(capsys.readouterr().out)["shards"]
    assert shards["slices"] > 16
    assert front.most_at_once > 16
    assert cost["wakes"] == shards["slices"]


def test_run_command_uses_deployed_function(task_root, tmp_path, monkeypatch, capsys):
    updates = [(tensors(seed, 90_000), 10 + seed) for seed in range(2)]
    with (
        strict_memory_store(min_part=65536) as store,
        LambdaFront(task_root, tmp_path, memory_mb=128, origins=[store.origin]) as front,
    ):
        bucket = store.bucket("federation")
        wiring = Wiring(open_buckets=lambda *_: (bucket, bucket), tuning=TUNING)
        monkeypatch.setenv("AWS_ENDPOINT_URL_LAMBDA", front.url)
        for i, (values, examples) in enumerate(updates):
            upload(bucket, f"client-{i}.safetensors", values, examples)
        function = {
            "platform": "Lambda",
            "memoryMiB": 128,
            "shards": 2,
            "lambda": {"functionName": front.name},
        }
        round_file = tmp_path / "round.yaml"
        round_file.write_text(json.dumps(manifest(function=function | {"timeoutSeconds": 60})))
        assert (
            main(["run", str(round_file), "--platform", "lambda", "--no-wait", "--json"], wiring)
            == 0
        )
        assert json.loads(capsys.readouterr().out)["shards"] == {
            "total": 2,
            "succeeded": 2,
            "retried": 0,
        }
        assert_mean(bucket, updates)

        round_file.write_text(json.dumps(manifest(function=function | {"timeoutSeconds": 600})))
        arguments = [
            "run",
            str(round_file),
            "--platform",
            "lambda",
            "--no-wait",
            "--json",
            "--output-key",
            "b.safetensors",
        ]
        assert main(arguments, wiring) == 3
        assert json.loads(capsys.readouterr().out)["reason"] == "FunctionTooSmall"

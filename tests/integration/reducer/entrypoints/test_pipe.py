"""The subprocess entry point: results, errors, memory cap, signals and startup cost."""

import gzip
import json
import re
import resource
import signal
import subprocess
import sys
import threading
from dataclasses import replace

import pytest
from support.reducer.object_server import ObjectServer, error
from support.reducer.processes import environment, extra_interpreter_bytes, run_main
from support.reducer.shards import make_shard

from gradsharding_reducer.task import Extent, Outcome, ReduceResult, Run, Tuning
from gradsharding_reducer.task.record_checksum import with_checksum


@pytest.fixture
def server():
    with ObjectServer() as server:
        yield server


@pytest.fixture
def shard(server):
    return make_shard(server, [("F32", 50_000)], [1, 2], part_bytes=150_000)


def error_of(done):
    """Return the error message, which must be the only line on stderr."""
    (line,) = done.stderr.decode().splitlines()
    (message,) = json.loads(line).values()
    assert done.stdout == b""
    assert "Signature" not in message
    return message


@pytest.mark.parametrize("pack", [bytes, gzip.compress], ids=["plain", "gzip"])
def test_reads_task_from_stdin_and_writes_result(server, shard, pack):
    done = run_main(pack(shard.task.to_json()), environment(server))
    assert (done.returncode, done.stderr) == (0, b"")
    result = ReduceResult.from_json(done.stdout)
    assert result.outcome is Outcome.DONE
    assert server.objects["record"] == with_checksum(done.stdout)
    assert server.objects["part-1"] + server.objects["part-2"] == shard.header + shard.expected
    assert result.peak_rss_bytes < 60e6


def test_progress_is_written_to_stderr(server, shard):
    done = run_main(shard.task.to_json(), environment(server), arguments=["--progress"])
    assert ReduceResult.from_json(done.stdout).outcome is Outcome.DONE
    lines = done.stderr.decode().splitlines()
    counts = [int(line.removeprefix("progress ")) for line in lines]
    assert 0 < counts[0] <= counts[-1] <= 2 * 200_000
    assert counts == sorted(set(counts))


@pytest.mark.parametrize(
    ("document", "keyword"),
    [
        (b"", "JSON"),
        (b"{}", "task.version"),
        (b"\x1f\x8b nonsense", "gzip"),
        (gzip.compress(b"{}" * 1000)[:-20], "truncated"),
        (gzip.compress(b" " * (17 << 20)), "16 MiB"),
    ],
    ids=["nothing", "empty", "no gzip", "cut off", "bomb"],  # gzip output contains a timestamp
)
def test_invalid_task_is_reported_on_one_line(document, keyword):
    done = run_main(document, environment())
    assert done.returncode == 1
    assert keyword in error_of(done)


def test_failure_is_reported_on_one_line(server, shard):
    server.faults = lambda method, path, nth: (
        (lambda handler: error(handler, 416, "InvalidRange")) if path == "update-1" else None
    )
    done = run_main(shard.task.to_json(), environment(server))
    assert done.returncode == 1
    assert re.fullmatch(r"reading source 1: [\w ]+ 416 InvalidRange", error_of(done))


def test_without_allowed_origins_everything_is_denied(shard):
    done = run_main(shard.task.to_json(), environment())
    assert done.returncode == 0
    assert ReduceResult.from_json(done.stdout).refusal.code == "OriginNotAllowed"


def test_insufficient_memory_exits_with_12(server):
    """The reducer allocates its buffers before it reads, so the stored update can be short."""
    small, size = make_shard(server, [("F32", 10)], [1], part_bytes=2**40).task, 120_000_000
    task = replace(
        small,
        sources=(replace(small.sources[0], extents=(Extent(0, size, 0, 0),)),),
        runs=(Run("F32", 0, size),),
        parts=(replace(small.parts[0], end=size),),
        tuning=Tuning(64 << 20, 4),
    )
    cap = lambda: resource.setrlimit(resource.RLIMIT_DATA, (128 << 20, 128 << 20))  # noqa: E731
    done = run_main(task.to_json(), environment(server), preexec_fn=cap)
    assert done.returncode == 12
    assert error_of(done).startswith("OutOfMemory")


def test_sigterm_returns_cancelled(server, shard):
    reading, over = threading.Event(), threading.Event()

    def wait(handler):
        reading.set()
        over.wait()
        handler.close_connection = True

    server.faults = lambda method, path, nth: wait if path == "update-1" else None
    command = [sys.executable, "-m", "gradsharding_reducer"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, env=environment(server), **pipes) as process:
        process.stdin.write(shard.task.to_json())
        process.stdin.close()
        assert reading.wait(30)
        process.send_signal(signal.SIGTERM)
        output = process.stdout.read()
        assert process.wait(30) == 0
    over.set()
    assert ReduceResult.from_json(output).outcome is Outcome.CANCELLED
    assert "record" not in server.objects


START = """
import http.client, json, ssl, sys, numpy
needed = len(sys.modules)
import gradsharding_reducer.reduce
added = len(sys.modules) - needed
rss = next(line for line in open("/proc/self/status") if line.startswith("VmHWM")).split()[1]
print(added, int(rss) * 1024, " ".join(sys.modules))
"""


def test_startup_is_cheap():
    """Counts modules, because their import time varies with the machine's load."""
    command = [sys.executable, "-c", START]
    done = subprocess.run(
        command, env=environment(OPENBLAS_NUM_THREADS="1"), capture_output=True, check=True
    )
    added, rss, *modules = done.stdout.decode().split()
    assert int(added) < 110
    assert int(rss) < 40e6 + extra_interpreter_bytes()
    foreign = {
        "gradsharding",
        "urllib3",
        "minio",
        "boto3",
        "asyncio",
        "multiprocessing",
        "numpy.random",
        "numpy.typing",
    }
    assert foreign.isdisjoint(modules)

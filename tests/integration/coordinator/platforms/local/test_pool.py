"""Warm reducers: reuse, replacement, memory between tasks, and cleanup."""

import asyncio
import os
import re
import signal
import subprocess
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest
from support.reducer.object_server import ObjectServer
from support.reducer.shards import make_shard
from support.soak_cases import soak_except
from support.sweeps import soak

from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    FunctionSpec,
    OutOfMemory,
    TimedOut,
)
from gradsharding._coordinator.platforms.local.launcher import Launcher
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.platforms.local.pool import ReducerPool
from gradsharding.errors import RoundFailed
from gradsharding_reducer.task import Outcome, Tuning

MIB = 1 << 20


@pytest.fixture
def server():
    with ObjectServer() as server:
        yield server


@pytest.fixture
def task(server):
    return make_shard(server, [("F32", 5000)], [1, 2], part_bytes=MIB).task


@pytest.fixture
def function(server):
    return FunctionSpec(96, 50, max_concurrency=1, at_once=1, origins=(server.origin,))


@pytest.fixture
def pool():
    with ReducerPool() as pool:
        yield pool


@pytest.fixture(autouse=True)
def no_reducer_is_left():
    yield
    assert not reducers()


@pytest.fixture
def hanging(server):
    """Make reads hang. The event is set when one does, and ``server.faults`` can be reset."""
    reading, over = threading.Event(), threading.Event()

    def hang(handler):
        reading.set()
        over.wait()
        handler.close_connection = True

    server.faults = lambda method, path, nth: hang if path == "update-1" else None
    yield reading
    over.set()


def children():
    return [int(pid) for pid in Path("/proc/thread-self/children").read_text().split()]


def reducers():
    """Return the PIDs of the running reducers that this thread started."""
    return [
        pid
        for pid in children()
        if b"gradsharding_reducer" in Path(f"/proc/{pid}/cmdline").read_bytes()
    ]


def run(pool, function, work):
    """Run ``work(platform)`` like a round: with its own platform and event loop."""

    async def round_():
        platform = LocalPlatform(pool=pool)
        try:
            await platform.prepare(function)
            return await work(platform)
        finally:
            await platform.release()

    return asyncio.run(round_())


def invoke(pool, function, task):
    return run(pool, function, lambda platform: platform.invoke(task, 1))


def pid_of(result):
    return int(result.runtime.request_id.removeprefix("pid "))


def status(pid, field):
    return re.search(rf"^{field}:\s+(\S+)", Path(f"/proc/{pid}/status").read_text(), re.M)[1]


def has_exited(pid):
    try:
        return status(pid, "State") == "Z"
    except FileNotFoundError, ProcessLookupError:
        return True


def until(condition):
    deadline = time.monotonic() + 40
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_rounds_share_a_reducer(pool, function, task):
    first, second = invoke(pool, function, task), invoke(pool, function, task)
    assert first.outcome is second.outcome is Outcome.DONE
    assert first.parts == second.parts
    assert reducers() == [pid_of(first)] == [pid_of(second)]


def test_own_pool_is_reused_until_release(function, task):
    async def two_passes(platform):
        first = await platform.invoke(task, 1)
        await platform.prepare(function)
        return pid_of(first), pid_of(await platform.invoke(task, 1))

    first, second = run(None, function, two_passes)
    assert first == second
    assert not Path(f"/proc/{first}").exists()


def test_concurrent_tasks_get_their_own_results(pool, function, task):
    async def all_shards(platform):
        calls = [platform.invoke(replace(task, shard=shard), 1) for shard in range(5)]
        return await asyncio.gather(*calls)

    assert [result.shard for result in run(pool, function, all_shards)] == [0, 1, 2, 3, 4]


def test_task_larger_than_a_pipe_is_delivered(pool, function, task):
    (source, other) = task.sources
    padded = replace(source.objects[0], url=source.objects[0].url + "x" * 30_000)
    sources = (replace(source, objects=(padded,)),) * 5 + (other,)
    assert invoke(pool, function, replace(task, sources=sources)).outcome is Outcome.DONE


def test_changed_settings_replace_the_reducer(pool, function, task, monkeypatch):
    monkeypatch.delenv("GRADSHARDING_KERNELS", raising=False)
    pids = [pid_of(invoke(pool, function, task))]
    function = replace(function, memory_mib=128)
    pids.append(pid_of(invoke(pool, function, task)))
    monkeypatch.setenv("GRADSHARDING_KERNELS", "numpy")
    pids.append(pid_of(invoke(pool, function, task)))
    assert b"GRADSHARDING_KERNELS=numpy" in Path(f"/proc/{pids[-1]}/environ").read_bytes()
    denied = invoke(pool, replace(function, origins=()), task)
    assert denied.refusal.code == "OriginNotAllowed"
    assert len({*pids, pid_of(denied)}) == 4
    assert reducers() == [pid_of(denied)]


@pytest.mark.parametrize("caps", [None, soak(["rlimit-data"])], ids=["best", "rlimit"])
def test_memory_is_capped_released_and_measured_per_task(server, function, task, caps):
    large = make_shard(server, [("F32", 6 * MIB)], [1], 24 * MIB, range_bytes=MIB).task
    too_large = replace(large, sources=large.sources * 8, tuning=Tuning(24 * MIB, 8))
    with ReducerPool(Launcher(caps)) as pool:
        first = invoke(pool, function, large)
        assert first.outcome is Outcome.DONE
        pid, without_buffers = pid_of(first), first.peak_rss_bytes - 20 * MIB
        until(lambda: int(status(pid, "VmRSS")) * 1024 < without_buffers)
        small = invoke(pool, function, replace(task, sources=task.sources[1:]))
        assert (pid_of(small), small.outcome) == (pid, Outcome.DONE)
        assert small.peak_rss_bytes < without_buffers
        with pytest.raises(OutOfMemory, match="96 MiB") as raised:
            invoke(pool, function, too_large)
        assert raised.value.request_id == f"pid {pid}"
        assert invoke(pool, function, large).outcome is Outcome.DONE


@pytest.mark.parametrize("number", soak_except([signal.SIGKILL, signal.SIGTERM], signal.SIGKILL))
def test_reducer_that_died_while_idle_is_replaced(pool, function, task, number):
    async def after_death(platform):
        (idle,) = reducers()
        os.kill(idle, number)
        until(lambda: has_exited(idle))
        return await platform.invoke(task, 1)

    assert run(pool, function, after_death).outcome is Outcome.DONE


def test_reducer_that_dies_before_accepting_is_replaced(pool, function, task):
    async def during_handover(platform):
        (idle,) = reducers()
        os.kill(idle, signal.SIGSTOP)
        until(lambda: status(idle, "State") == "T")
        call = asyncio.ensure_future(platform.invoke(task, 1))
        await asyncio.sleep(0)  # the task is in the pipe
        os.kill(idle, signal.SIGKILL)
        return await call

    assert run(pool, function, during_handover).outcome is Outcome.DONE


def test_idle_reducer_exits(function, task):
    with ReducerPool(idle_seconds=0.5) as pool:
        first = invoke(pool, function, task)
        until(lambda: has_exited(pid_of(first)))
        assert invoke(pool, function, task).outcome is Outcome.DONE


def test_terminated_reducer_reports_cancellation(pool, function, task, hanging):
    async def terminated(platform):
        call = asyncio.ensure_future(platform.invoke(task, 1))
        assert await asyncio.to_thread(hanging.wait, 40)
        (busy,) = reducers()
        os.kill(busy, signal.SIGTERM)
        result = await call
        until(lambda: has_exited(busy))
        return result

    assert run(pool, function, terminated).outcome is Outcome.CANCELLED


def test_failure_ends_the_reducer(pool, function, task):
    with pytest.raises(FunctionFailed, match=r"record URL.*exit status 1"):
        invoke(pool, function, replace(task, record_url="ftp://127.0.0.1/record"))
    assert not reducers()


def test_timeout_ends_the_reducer(pool, function, task, hanging):
    with pytest.raises(TimedOut, match=r"\b1 second"):
        invoke(pool, replace(function, timeout_seconds=1), task)
    assert not reducers()


def test_waiting_for_a_reducer_does_not_count_toward_timeout(pool, function, task):
    async def slow_start():
        platform = LocalPlatform(pool=pool)
        await platform.prepare(replace(function, timeout_seconds=3))
        pool.close()
        call = asyncio.ensure_future(platform.invoke(task, 1))
        await asyncio.sleep(0)
        starting = children()[-1]
        os.kill(starting, signal.SIGSTOP)
        await asyncio.wait([call], timeout=3.1)
        assert not call.done()
        os.kill(starting, signal.SIGCONT)
        return await call

    assert asyncio.run(slow_start()).outcome is Outcome.DONE


def test_pool_imports_without_posix_modules():
    source = "import sys; sys.modules['resource'] = None; import gradsharding._coordinator.platforms.local.pool"
    assert subprocess.run([sys.executable, "-c", source], check=False).returncode == 0


def test_cancelling_ends_the_reducer(server, pool, function, task, hanging):
    async def cancel():
        platform = LocalPlatform(pool=pool, stop_seconds=600.0)  # SIGTERM must be enough
        await platform.prepare(function)
        call = asyncio.ensure_future(platform.invoke(task, 1))
        assert await asyncio.to_thread(hanging.wait, 40)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call

    asyncio.run(cancel())
    assert not reducers()
    assert "record" not in server.objects


def test_prepare_adopts_early_reducer(pool, function, task):
    async def early():
        platform = LocalPlatform(pool=pool)
        platform.start_early(function)
        async with asyncio.timeout(40):
            while not (started := reducers()):
                await asyncio.sleep(0.01)
        await platform.prepare(function)
        return started, pid_of(await platform.invoke(task, 1))

    started, used = asyncio.run(early())
    assert started == [used] or pool.launcher.kind == "rlimit-data"  # which first runs a probe
    assert reducers() == [used]


def test_release_stops_early_start(function):
    async def release_after(turns):
        platform = LocalPlatform()
        platform.start_early(function)
        for _ in range(turns):
            await asyncio.sleep(0)
        await platform.release()

    before = children()
    for turns in range(3):
        asyncio.run(release_after(turns))
    assert children() == before


def test_prepare_reports_reducer_that_cannot_start(pool, function, task, monkeypatch):
    monkeypatch.setenv("GRADSHARDING_KERNELS", "fast")
    with pytest.raises(RoundFailed, match=r"GRADSHARDING_KERNELS.*'fast'") as raised:
        invoke(pool, function, task)
    assert raised.value.reason == "ReducerUnusable"


OWNER = """
import asyncio, os, time
from gradsharding._coordinator.platforms.base import FunctionSpec
from gradsharding._coordinator.platforms.local.platform import LocalPlatform

platform = LocalPlatform(caps=["rlimit-data"])  # no cgroup is left for others to sweep
asyncio.run(platform.prepare(FunctionSpec(96, 50, 1, 1, ())))
print(open("/proc/thread-self/children").read(), flush=True)
time.sleep(600)
"""


def test_idle_reducer_dies_with_killed_owner():
    with subprocess.Popen([sys.executable, "-c", OWNER], stdout=subprocess.PIPE) as owner:
        try:
            reducer = int(owner.stdout.readline())
            os.kill(reducer, signal.SIGSTOP)  # it cannot notice that its input has ended
        finally:
            owner.kill()
    until(lambda: has_exited(reducer))

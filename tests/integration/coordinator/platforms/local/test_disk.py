"""Real local reducers keep their parts in a folder on a disk, and leave nothing there."""

import asyncio
import contextlib
import os
import shutil
import signal
import sys
import threading
from dataclasses import replace
from pathlib import Path

import pytest
from support.parts_in_files import in_files, with_files
from support.reducer.object_server import ObjectServer
from support.reducer.shards import make_shard

from gradsharding._coordinator.platforms.base import DiskFailed, FunctionSpec, OutOfMemory
from gradsharding._coordinator.platforms.local import disk
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.platforms.local.pool import ReducerPool
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import Outcome

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and a tmpfs")

TMPFS = Path("/dev/shm")


@pytest.fixture
def folder(tmp_path):
    if disk.first_on_disk([tmp_path]) is None:
        pytest.skip("the tests' folder is in memory")
    return tmp_path


def function_for(server):
    return with_files(FunctionSpec(128, 60, 1, 1, (server.origin,)))


def task_for(server):
    return in_files(make_shard(server, [("F32", 1000)], [1, 2], part_bytes=4000).task)


@contextlib.asynccontextmanager
async def prepared(function, folders, **options):
    platform = LocalPlatform(temporary_folders=lambda: folders, **options)
    try:
        await platform.prepare(function)
        yield platform
    finally:
        await platform.release()


def holders_of_files_in(folder):
    """List a process ID for each open file in the folder."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            targets = [link.readlink() for link in (process / "fd").iterdir()]
            found += [int(process.name) for target in targets if target.parent == folder]
    return found


def test_tmpdir_comes_before_the_standard_folders(monkeypatch, tmp_path):
    monkeypatch.delenv("TMPDIR", raising=False)
    standard = disk.candidate_folders()
    assert Path("/var/tmp") in standard
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert disk.candidate_folders() == [tmp_path, *standard]


def test_folders_that_are_missing_or_in_memory_are_skipped(folder):
    link = folder / "link"
    link.symlink_to(TMPFS)
    assert disk.first_on_disk([folder / "missing", TMPFS, link, folder]) == folder


@pytest.mark.parametrize("method", ["check_usable", "prepare"])
def test_only_functions_with_files_need_a_folder(method):
    function = FunctionSpec(128, 60, 1, 1, ())

    async def call(function):
        platform = LocalPlatform(temporary_folders=lambda: [TMPFS])
        try:
            await getattr(platform, method)(function)
        finally:
            await platform.release()

    asyncio.run(call(function))
    with pytest.raises(RoundFailed) as caught:
        asyncio.run(call(with_files(function)))
    assert caught.value.reason is Reason.DISK_UNUSABLE
    for text in ("/dev/shm is in memory (tmpfs)", "TMPDIR", "memoryMiB to 720"):
        assert text in caught.value.message


@pytest.mark.parametrize("caps", [None, ["rlimit-data"]])
def test_killed_reducer_leaves_no_file(folder, caps):
    holders = []
    is_killed = threading.Event()

    def kill_reducer(_handler):
        holders.extend(holders_of_files_in(folder))
        for pid in holders:
            os.kill(pid, signal.SIGKILL)
        is_killed.set()

    def script(method, _path, _nth):
        return kill_reducer if method == "PUT" and not is_killed.is_set() else None

    async def run(server):
        task = task_for(server)
        async with prepared(function_for(server), [TMPFS, folder], caps=caps) as platform:
            with pytest.raises(OutOfMemory):  # which is how an unexplained SIGKILL is retried
                await platform.invoke(task, 1)
            assert list(folder.iterdir()) == []
            assert (await platform.invoke(task, 2)).outcome is Outcome.DONE
            assert holders_of_files_in(folder) == [], "the warm reducer has closed its file"

    with ObjectServer(script) as server:
        asyncio.run(run(server))
    assert len(holders) == 1


def test_reducer_that_started_before_the_plan_was_known_is_used(folder):
    async def run(server, pool):
        function = function_for(server)
        task = task_for(server)
        in_memory = replace(task, tuning=replace(task.tuning, has_parts_in_files=False))
        async with prepared(replace(function, disk_mib=0), [folder], pool=pool) as platform:
            first = await platform.invoke(in_memory, 1)
        async with prepared(function, [folder], pool=pool) as platform:
            second = await platform.invoke(task, 1)
        assert second.runtime.request_id == first.runtime.request_id
        assert second.parts == first.parts

    with ObjectServer() as server, ReducerPool() as pool:
        asyncio.run(run(server, pool))


def test_unusable_disk_names_its_remedies_and_works_after_a_repair(folder):
    scratch = folder / "scratch"
    scratch.mkdir()

    async def run(server):
        task = task_for(server)
        async with prepared(function_for(server), [scratch]) as platform:
            scratch.rmdir()
            with pytest.raises(DiskFailed) as caught:
                await platform.invoke(task, 1)
            scratch.mkdir()
            assert (await platform.invoke(task, 2)).outcome is Outcome.DONE
        return caught.value.detail

    with ObjectServer() as server:
        detail = asyncio.run(run(server))
    for text in (str(scratch), "TMPDIR", "memoryMiB to 720"):
        assert text in detail


@pytest.mark.parametrize("origin", ["http://127.0.0.1:9", "https://store.invalid"])
@pytest.mark.parametrize(("share", "fitting"), [(0.4, 2), (0.7, 1), (5, 1)])
def test_only_as_many_functions_start_as_fit_on_the_disk(folder, origin, share, fitting):
    disk_mib = int(share * shutil.disk_usage(folder).free) >> 20
    function = with_files(FunctionSpec(128, 60, 3, 3, (origin,)), disk_mib)
    running = set()
    counts = []

    async def take_turn(platform, shard):
        async with platform.turn("round"):
            running.add(shard)
            await asyncio.sleep(0)
            counts.append(len(running))
            assert len(running) < fitting or not platform.has_spare_capacity(0)
            running.remove(shard)

    async def run():
        async with prepared(function, [folder]) as platform:
            await asyncio.gather(*(take_turn(platform, shard) for shard in range(3)))

    asyncio.run(run())
    assert max(counts) == fitting

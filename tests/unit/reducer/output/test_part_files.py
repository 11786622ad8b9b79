"""Parts in temporary files: the same bytes, clear errors, and no file left behind."""

import errno
import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from support.reducer.invocations import run, uploaded
from support.reducer.object_server import ObjectServer, error
from support.reducer.shards import make_shard

from gradsharding_reducer.entrypoints.incoming import error_document
from gradsharding_reducer.invocation.failures import DiskFailure
from gradsharding_reducer.output.part_file import MAX_UNSYNCED_BYTES
from gradsharding_reducer.task import Outcome, ReduceTask

LONG_HEADER = bytes(range(256)) * 1000
BLOCK_BYTES = 65536


@pytest.fixture
def server():
    with ObjectServer() as server:
        yield server


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return tmp_path


def shard_in_files(server, elements=700_000, part_bytes=1_500_000):
    """By default, a part has two slices and a header that is longer than a block."""
    shard = make_shard(
        server, [("F32", elements)], [3, 1], part_bytes, BLOCK_BYTES, header=LONG_HEADER
    )
    tuning = replace(shard.task.tuning, has_parts_in_files=True)
    return replace(shard.task, tuning=tuning), shard.header + shard.expected


def open_files(folder):
    links = (os.path.realpath(link) for link in Path("/proc/self/fd").iterdir())
    return [link for link in links if link.startswith(str(folder))]


def test_result_equals_that_in_memory(server):
    task, expected = shard_in_files(server)
    result = run(server, task)
    assert b"".join(uploaded(server, result)) == expected
    in_memory = replace(task, tuning=replace(task.tuning, has_parts_in_files=False))
    assert result.parts == run(server, in_memory).parts


def test_only_tasks_with_files_mention_them(server):
    task, _ = shard_in_files(server)
    assert ReduceTask.from_json(task.to_json()) == task
    in_memory = replace(task, tuning=replace(task.tuning, has_parts_in_files=False))
    assert b"files" not in in_memory.to_json()


def test_failed_requests_are_repeated_from_the_start(server):
    task, expected = shard_in_files(server)
    faults = {
        ("GET", "header", 1): lambda handler: send_start_of_header(handler, 100_000),
        ("PUT", "part-1", 1): lambda handler: error(handler, 500, "InternalError"),
    }
    server.faults = lambda *request: faults.get(request)
    result = run(server, task)
    assert (result.outcome, result.retries) == (Outcome.DONE, 2)
    assert b"".join(uploaded(server, result)) == expected


def send_start_of_header(handler, count):
    handler.send_response(200)
    handler.send_header("Content-Length", str(len(LONG_HEADER)))
    handler.end_headers()
    handler.wfile.write(LONG_HEADER[:count])
    handler.close_connection = True


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_file_has_no_name_and_is_closed(server, folder):
    task, _ = shard_in_files(server)
    seen = set()
    run(server, task, progress=lambda _: seen.add((len(open_files(folder)), *folder.iterdir())))
    assert seen == {(1,)}
    assert open_files(folder) == []


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux caps the memory")
def test_unwritten_pages_are_bounded(server, monkeypatch):
    task, _ = shard_in_files(server, elements=3_000_000, part_bytes=12_000_000)
    unsynced = [0]
    pwrite = os.pwrite

    def counting(descriptor, data, offset):
        unsynced[-1] += len(data)
        return pwrite(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", counting)
    monkeypatch.setattr(os, "fdatasync", lambda _descriptor: unsynced.append(0))
    run(server, task)
    assert sum(unsynced) > 2 * MAX_UNSYNCED_BYTES
    assert max(unsynced) <= MAX_UNSYNCED_BYTES + BLOCK_BYTES


def test_missing_folder_is_reported(server, folder, monkeypatch):
    task, _ = shard_in_files(server)
    monkeypatch.setenv("TMPDIR", str(folder / "missing"))
    with pytest.raises(DiskFailure, match=r"2 MiB.*missing") as raised:
        run(server, task)
    assert error_document(raised.value)["cause"] == "disk"


def test_lack_of_space_is_reported_before_any_read(server, monkeypatch):
    task, _ = shard_in_files(server)
    one_free_mib = os.statvfs_result((4096, 4096, 1000, 256, 256, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _folder: one_free_mib)
    with pytest.raises(DiskFailure, match=r"2 MiB.*1 MiB"):
        run(server, task)
    assert server.count("GET", "update-0") == 0


@pytest.mark.parametrize(("call", "code"), [("pwrite", errno.ENOSPC), ("preadv", errno.EIO)])
def test_disk_error_is_not_blamed_on_the_store(server, monkeypatch, call, code):
    task, _ = shard_in_files(server)

    def fail(*_arguments):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, call, fail)
    with pytest.raises(DiskFailure, match=os.strerror(code)):
        run(server, task)
    assert "record" not in server.objects


@pytest.mark.parametrize("code", [errno.EPERM, errno.ENOSYS])
def test_denied_cache_advice_does_not_fail_the_shard(server, monkeypatch, code):
    denied = []

    def deny(*arguments):
        denied.append(arguments)
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "posix_fadvise", deny)
    task, expected = shard_in_files(server)
    assert b"".join(uploaded(server, run(server, task))) == expected
    assert denied

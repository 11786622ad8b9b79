"""Lock, read and replace files on this system."""

import errno
import mmap
import os
import random
import subprocess
import sys
import time
from contextlib import contextmanager
from datetime import timedelta
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore

from gradsharding._shared.documents.urls import Read
from gradsharding._site.federation.secure.ledger import Ledger
from gradsharding._site.federation.state_folder import StateFolder
from gradsharding._site.model_files.filesystem import (
    LockHeld,
    best_available_lock,
    exclusive_lock,
    remove_file,
    remove_path,
    replace_file,
)
from gradsharding._site.transport.connection.parallel import run_all
from gradsharding._site.transport.objects.file_names import ends_with_separator, file_name_problem
from gradsharding._site.transport.sources.content import FileContent
from gradsharding._site.transport.sources.model_folder import find_model
from gradsharding._site.transport.sources.npz import convert_npz
from gradsharding.client import UrlAccess, UrlSet, download, load
from gradsharding.errors import ResourceError, StoreRefused

FORKING_HOLDER = """
import os, pathlib, sys
from gradsharding._site.model_files.filesystem import exclusive_lock
with exclusive_lock(pathlib.Path(sys.argv[1])):
    if os.fork() == 0:
        sys.exit()  # this child leaves the block
    os.wait()
    if os.fork() == 0:
        print("forked", flush=True)
    sys.stdin.read()
"""


def test_lock_excludes_second_holder_and_is_deleted(tmp_path):
    path = tmp_path / "lock"
    with exclusive_lock(path):
        for _ in range(2):  # a failed attempt must not release the lock
            with pytest.raises(LockHeld), exclusive_lock(path):
                pass
    assert not path.exists()


def test_lock_reopens_file_deleted_by_previous_holder(tmp_path, monkeypatch):
    fcntl = pytest.importorskip("fcntl", reason="Windows cannot delete an open file")
    path, flock = tmp_path / "lock", fcntl.flock

    def delete_then_lock(file, operation):
        monkeypatch.undo()
        path.unlink()
        flock(file, operation)

    monkeypatch.setattr(fcntl, "flock", delete_then_lock)
    with exclusive_lock(path), pytest.raises(LockHeld), exclusive_lock(path):
        pass


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot fork")
def test_forked_child_neither_releases_nor_keeps_the_lock(tmp_path):
    path = tmp_path / "lock"
    command = [sys.executable, "-c", FORKING_HOLDER, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"forked\n"
        with pytest.raises(LockHeld), exclusive_lock(path):
            pass
        holder.kill()
        holder.wait()
        with exclusive_lock(path):  # the second child lives until its input is closed
            pass


@pytest.fixture(params=[errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
def no_locks(request, monkeypatch):
    fcntl = pytest.importorskip("fcntl", reason="Windows has no flock")

    def unsupported(_file, _operation):
        raise OSError(request.param, os.strerror(request.param))

    monkeypatch.setattr(fcntl, "flock", unsupported)
    return request.param


def test_file_system_without_locks_is_explained(tmp_path, no_locks):
    with pytest.raises(OSError, match="flock") as caught, exclusive_lock(tmp_path / "lock"):
        pass
    assert caught.value.errno == no_locks
    assert caught.value.filename == str(tmp_path)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")
@pytest.mark.usefixtures("no_locks")
def test_one_machine_is_excluded_without_locks(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path)
    same = StateFolder(tmp_path / "link/state")
    with StateFolder(tmp_path / "state").opened(), best_available_lock(tmp_path / "other.lock"):
        with pytest.raises(StoreRefused) as raised, same.opened():
            pass
        assert raised.value.code == "Busy"
    with same.opened():
        pass
    assert list(tmp_path.glob("*.lock")) == []


def test_machine_without_locks_leaves_the_lock_of_another(tmp_path, monkeypatch):
    fcntl = pytest.importorskip("fcntl", reason="Windows has no flock")
    path = tmp_path / "lock"

    def unavailable(_file, _operation):
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    with exclusive_lock(path):
        with monkeypatch.context() as patch:
            patch.setattr(fcntl, "flock", unavailable)
            with best_available_lock(path) as has_locks:
                assert not has_locks
        with pytest.raises(LockHeld), exclusive_lock(path):
            pass


@pytest.mark.usefixtures("no_locks")
def test_secure_site_enters_no_round_without_locks(tmp_path):
    with pytest.raises(ResourceError, match="does not support locks"):
        Ledger(tmp_path / "site.key").enter(SimpleNamespace(id="series"), 1)


def test_files_that_cannot_be_mapped_are_read(tmp_path, monkeypatch):
    def unsupported(*_, **__):
        raise OSError(errno.ENODEV, os.strerror(errno.ENODEV))

    arrays = {"w": np.arange(6.0).reshape(2, 3).T, "steps": np.array([7])}
    np.savez(tmp_path / "update.npz", **arrays)
    monkeypatch.setattr(mmap, "mmap", unsupported)
    convert_npz(tmp_path / "update.npz", tmp_path / "update.safetensors", 1)
    np.testing.assert_equal(load(tmp_path / "update.safetensors"), arrays)


@contextmanager
def scanner(seconds):
    """Deny deletions and renames as Windows does, until the caller has slept this long."""
    slept = []

    def held(change):
        def attempt(*arguments, **options):
            if sum(slept) < seconds:
                raise PermissionError(errno.EACCES, "Sharing violation")
            return change(*arguments, **options)

        return attempt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        patch.setattr(time, "sleep", slept.append)
        patch.setattr(os, "unlink", held(os.unlink))
        patch.setattr(os, "replace", held(os.replace))
        yield


@pytest.mark.parametrize(
    "change",
    [
        remove_file,
        remove_path,
        lambda file: remove_path(file.parent),
        lambda file: replace_file(file, file.with_name("other")),
    ],
    ids=["file", "path", "folder", "rename"],
)
def test_change_outlasts_a_scanner_but_not_a_file_that_stays_open(tmp_path, change):
    file = tmp_path / "model/weights"
    file.parent.mkdir()
    file.touch()
    with pytest.raises(PermissionError, match="Close it") as raised, scanner(3600):
        change(file)
    assert raised.value.filename.startswith(str(file.parent))
    with scanner(20):
        change(file)
    assert not file.exists()


def test_concurrent_reads_return_their_own_ranges(tmp_path):
    data = random.Random(0).randbytes(1 << 20)
    (tmp_path / "file").write_bytes(data)
    blocks = {}
    with FileContent(tmp_path / "file") as content:

        def read(start):
            blocks[start] = content.read(start, start + 512)

        run_all(read, range(0, len(data), 512), 8)
    assert b"".join(blocks[start] for start in sorted(blocks)) == data


def test_download_locks_resumes_and_replaces_loaded_model(tmp_path):
    """Needs no S3 server, so that it also runs on Windows and macOS."""
    key, path = "m.safetensors", tmp_path / "m.safetensors"
    safetensors.numpy.save_file({"w": np.zeros(3)}, path)
    previous, body = load(path), safetensors.numpy.save({"w": np.arange(1000.0)})
    with MemoryStore() as server:
        bucket = server.bucket("b-1")
        bucket.put(key, body)
        reads = tuple(
            Read(bucket.name, name, bucket.presign_get(name, None, timedelta(hours=1)))
            for name in (key, f"{key}.manifest.json")
        )
        store = UrlAccess(UrlSet("a", 1 << 40, None, None, reads, ()), bucket.name)

        def download_again(done, _total):
            if done:
                download(store, key, path)

        with pytest.raises(StoreRefused) as raised:
            download(store, key, path, piece_bytes=1024, parallel=1, progress=download_again)
        assert raised.value.code == "Busy"
        assert download(store, key, path, piece_bytes=1024).bytes_received == len(body) - 1024
    assert (path.read_bytes(), list(tmp_path.iterdir())) == (body, [path])
    assert previous["w"].tolist() == [0, 0, 0]


def test_folder_ignores_macos_attribute_files(tmp_path):
    for name in ("model.safetensors", "._model.safetensors"):
        (tmp_path / name).touch()
    assert find_model(tmp_path).weights == tmp_path / "model.safetensors"


@pytest.mark.skipif(sys.platform != "linux", reason="tests the rules of Linux")
def test_linux_accepts_names_that_other_systems_reserve():
    assert file_name_problem(["a:b", "NUL", "x.", "A", "a"]) is None
    assert not ends_with_separator("models\\")

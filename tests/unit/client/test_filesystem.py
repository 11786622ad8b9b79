"""Lock, read and replace files on this system."""

import errno
import os
import random
import subprocess
import sys
from datetime import timedelta

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore

from gradsharding.client import UrlAccess, UrlSet, download, load
from gradsharding.client.connection.parallel import run_all
from gradsharding.client.objects.file_names import ends_with_separator, file_name_problem
from gradsharding.client.series.state_folder import StateFolder
from gradsharding.client.sources.content import FileContent
from gradsharding.client.sources.model_folder import find_model
from gradsharding.documents.urls import Read
from gradsharding.errors import StoreRefused
from gradsharding.model_files.filesystem import LockHeld, exclusive_lock

FORKING_HOLDER = """
import os, pathlib, sys
from gradsharding.model_files.filesystem import exclusive_lock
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


@pytest.mark.parametrize("code", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
def test_file_system_without_locks_is_explained(tmp_path, monkeypatch, code):
    fcntl = pytest.importorskip("fcntl", reason="Windows has no flock")

    def unsupported(_file, _operation):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(fcntl, "flock", unsupported)
    for lock in (exclusive_lock(tmp_path / "lock"), StateFolder(tmp_path / "state").opened()):
        with pytest.raises(OSError, match=r"local disk.*flock") as caught, lock:
            pass
        assert caught.value.errno == code
        assert caught.value.filename.startswith(str(tmp_path))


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

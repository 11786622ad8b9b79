"""Lock files and concurrent reads on this system."""

import fcntl
import random

import pytest

from gradsharding.client.content import FileContent
from gradsharding.client.file_names import ends_with_separator, file_name_problem
from gradsharding.client.model_folder import find_model
from gradsharding.client.parallel import run_all
from gradsharding.model_files.filesystem import LockHeld, exclusive_lock


def test_lock_excludes_second_holder_and_is_deleted(tmp_path):
    path = tmp_path / "lock"
    with exclusive_lock(path):
        for _ in range(2):  # a failed attempt must not release the lock
            with pytest.raises(LockHeld), exclusive_lock(path):
                pass
    assert not path.exists()


def test_lock_reopens_file_deleted_by_previous_holder(tmp_path, monkeypatch):
    path, flock = tmp_path / "lock", fcntl.flock

    def delete_then_lock(file, operation):
        monkeypatch.undo()
        path.unlink()
        flock(file, operation)

    monkeypatch.setattr(fcntl, "flock", delete_then_lock)
    with exclusive_lock(path), pytest.raises(LockHeld), exclusive_lock(path):
        pass


def test_concurrent_reads_return_their_own_ranges(tmp_path):
    data = random.Random(0).randbytes(1 << 20)
    (tmp_path / "file").write_bytes(data)
    blocks = {}
    with FileContent(tmp_path / "file") as content:

        def read(start):
            blocks[start] = content.read(start, start + 512)

        run_all(read, range(0, len(data), 512), 8)
    assert b"".join(blocks[start] for start in sorted(blocks)) == data


def test_folder_ignores_macos_attribute_files(tmp_path):
    for name in ("model.safetensors", "._model.safetensors"):
        (tmp_path / name).touch()
    assert find_model(tmp_path).weights == tmp_path / "model.safetensors"


def test_linux_accepts_names_that_other_systems_reserve():
    assert file_name_problem(["a:b", "NUL", "x.", "A", "a"]) is None
    assert not ends_with_separator("models\\")

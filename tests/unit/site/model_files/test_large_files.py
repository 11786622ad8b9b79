"""Read parts of tensors, and write one update from several processes."""

import itertools
import sys
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

from gradsharding._site.joining.command.run_files import TrainingFiles
from gradsharding._site.joining.workspace import Workspace
from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.mapped import load
from gradsharding._site.model_files.reading import stored_tensors
from gradsharding._site.model_files.writing import TensorToWrite, write_update
from gradsharding.errors import UpdateError
from gradsharding.numpy import load_aggregate, save_update


def stored(path):
    return stored_tensors(locate(path).headers)["w"]


@pytest.mark.parametrize("encoding", [None, "bf16", "int8", "int4"])
def test_part_equals_the_slice_of_the_whole_tensor(tmp_path, encoding):
    values = np.random.default_rng(0).normal(size=(5, 7, 2001)).astype(np.float32)
    options = {"num_examples": 1, "content": "Deltas", "encoding": encoding}
    path = save_update({"w": values}, tmp_path / "u.safetensors", **options)
    expected = load(path)["w"]
    tensor = stored(path)
    choices = [(slice(0, size), slice(3, size - 1), slice(size, size)) for size in values.shape]
    for part in itertools.product(*choices):
        assert tensor.read_part(part).tobytes() == expected[part].tobytes(), part
    for start, stop in ((0, 1), (32767, 32769), (65536, values.size)):
        assert tensor.read_range(start, stop).tobytes() == expected.flat[start:stop].tobytes()


def bytes_read():
    return int(Path("/proc/thread-self/io").read_text().split()[1])


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts a thread's reads")
def test_other_columns_are_not_read(tmp_path):
    values = np.ones((256, 4096), np.float32)
    tensor = stored(save_update({"w": values}, tmp_path / "u.safetensors", num_examples=1))
    before = bytes_read()
    part = tensor.read_part((slice(0, 256), slice(0, 2048)))
    assert part.nbytes <= bytes_read() - before < 0.6 * values.nbytes


def test_part_of_a_changed_file_is_rejected(tmp_path):
    path = save_update({"w": np.ones(4)}, tmp_path / "u.safetensors", num_examples=1)
    tensor = stored(path)
    save_update({"w": np.zeros(5)}, path, num_examples=1)
    with pytest.raises(UpdateError, match="changed"):
        tensor.read_part((slice(0, 2),))


def test_numpy_decodes_only_the_arrays_that_it_loads(tmp_path):
    tree = {"small": np.ones(2, np.float32), "large": np.ones(1 << 20, np.float32)}
    options = {"num_examples": 1, "content": "Deltas", "encoding": "bf16"}
    path = save_update(tree, tmp_path / "u.safetensors", **options)
    tracemalloc.start()
    try:
        with pytest.warns(UserWarning, match="large"):
            loaded = load_aggregate({"small": tree["small"]}, path, strict=False, as_delta=True)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert loaded["small"].tolist() == [2, 2]
    assert peak < tree["large"].nbytes / 2


def write(path, value, meanwhile=lambda: None):
    """Write two bytes, and call a function between them."""

    def chunks():
        yield memoryview(bytes([value]))
        meanwhile()
        yield memoryview(bytes([value]))

    return write_update(path, [TensorToWrite("w", "U8", (2,), chunks())], 1)


def test_overlapping_writers_each_publish_a_complete_file(tmp_path):
    path = tmp_path / "u.safetensors"
    seen = []
    write(path, 1, lambda: seen.extend(stored(write(path, 2)).read()))
    assert seen == [2, 2]
    assert stored(path).read().tolist() == [1, 1]
    assert list(tmp_path.iterdir()) == [path]


def test_failed_writer_deletes_only_its_own_file(tmp_path):
    path = tmp_path / "u.safetensors"

    def fail():
        with pytest.raises(ZeroDivisionError):
            write(path, 2, lambda: 1 / 0)

    write(path, 1, fail)
    assert stored(path).read().tolist() == [1, 1]
    assert list(tmp_path.iterdir()) == [path]


def test_failed_rename_leaves_no_temporary_file(tmp_path):
    path = tmp_path / "u.safetensors"
    with pytest.raises(PermissionError if sys.platform == "win32" else IsADirectoryError):
        write(path, 1, path.mkdir)
    assert list(tmp_path.iterdir()) == [path]


def test_update_has_the_permissions_of_any_new_file(tmp_path):
    other = tmp_path / "other"
    other.touch()
    assert write(tmp_path / "u.safetensors", 1).stat().st_mode == other.stat().st_mode


def test_join_ignores_and_deletes_what_killed_ranks_left(tmp_path):
    workspace = Workspace(tmp_path, "series")
    files = TrainingFiles(workspace)
    users = tmp_path / "checkpoint.safetensors"
    leftovers = []
    for path in (files.update, workspace.update, users):
        write(path, 1, lambda: leftovers.extend(tmp_path.iterdir())).unlink()
    assert len(leftovers) == 3
    for leftover in leftovers:
        leftover.touch()
    assert files.collect_updates() == []
    TrainingFiles(workspace)
    assert list(tmp_path.iterdir()) == leftovers[2:]

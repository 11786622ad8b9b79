"""Captured arrays and sets arrive as the caller has them."""

import pickle

import numpy as np
import pytest

from gradsharding._tools.trials.workers.packing import pack, unpack


def sent(value):
    return unpack(pack(value)).value


@pytest.mark.parametrize(
    "views",
    [
        lambda table: (table, table[:1]),
        lambda table: (table[1:3], table[2:]),
        lambda table: (table[:, 1], table[2]),
        lambda table: (table.T, table[::-2, ::-1]),
        lambda table: (table, table.view(np.uint8)),
        lambda table: (table[0], np.broadcast_to(table[0], (2, 3))),
    ],
)
def test_write_reaches_an_overlapping_view(views):
    written, other = views(np.arange(12.0).reshape(4, 3))
    written_copy, other_copy = sent((written, other))
    written += 100
    written_copy += 100
    assert other_copy.tolist() == other.tolist()
    assert other_copy.flags.writeable == other.flags.writeable


def test_separate_slices_leave_their_base_behind():
    table = np.zeros((1000, 1000))
    assert len(pack((table[:, 0], table[:, 1]))) < table.nbytes / 100


@pytest.mark.parametrize(("mode", "stored"), [("w+", [1, 2, 3]), ("c", [0, 0, 0])])
def test_writes_to_a_map_reach_its_file_unless_it_is_private(tmp_path, mode, stored):
    file = tmp_path / "map"
    file.write_bytes(bytes(3))
    mapped = np.memmap(file, np.uint8, mode, shape=3)
    mapped[0] = 1
    whole, tail = sent((mapped, np.asarray(mapped)[2:]))
    whole[1] = 2
    tail[0] = 3
    whole.flush()
    assert whole[0] == 1
    assert list(file.read_bytes()) == stored


def test_map_of_a_deleted_file_is_copied(tmp_path):
    mapped = np.memmap(tmp_path / "map", np.uint8, "w+", shape=1)
    mapped[0] = 7
    (tmp_path / "map").unlink()
    assert sent(mapped).tolist() == [7]


def test_set_of_strings_stays_a_set():
    original = {"cat", "dog"}
    labels, alias = sent((original, original))
    labels.remove("cat")
    labels.add("bird")
    assert sorted(alias) == ["bird", "dog"]
    assert type(pickle.loads(pickle.dumps(labels))) is set

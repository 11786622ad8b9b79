"""Splitting of an output into files, and of their parts into shards."""

import json

import pytest

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.outputs.parts import assign_parts
from gradsharding._coordinator.planning.outputs.split import index_text, split_as
from gradsharding.formats.checkpoint import joined
from gradsharding.formats.header import TensorEntry, UpdateHeader

KEY = "m/model.safetensors.index.json"
KINDS = [("a", "F32", (4,)), ("none", "F32", (0,)), ("b", "F32", (2,)), ("c", "F16", (3,))]
LAYOUT = TensorLayout.of(KINDS)


def header(*counts, order=KINDS):
    """Build the header of an update with these tensor counts per file."""
    files, first = [], 0
    for count in counts:
        own = TensorLayout.of(order[first : first + count]).tensors
        files.append(UpdateHeader(100, tuple(TensorEntry(*tensor) for tensor in own), {}))
        first += count
    return joined(files)


@pytest.mark.parametrize(
    ("updates", "counts"),
    [
        ([header(4)], [4]),
        ([header(1, 2, 1), header(4), header(1, 2, 1)], [1, 2, 1]),
        ([header(3, 1), header(4)], [3, 1]),
        ([header(2, 2, order=KINDS[::-1]), header(2, 2, order=KINDS[::-1]), header(3, 1)], [3, 1]),
        ([header(2, 2, order=KINDS[::-1])], [4]),
    ],
    ids=["one file", "most", "the first of a tie", "in the output's order", "in no such order"],
)
def test_split_follows_most_updates(updates, counts):
    files = split_as(LAYOUT, updates, KEY)
    # An empty tensor between two files belongs to either.
    assert sum(file.tensors for file in files) == 4
    assert len(files) == len(counts)
    assert files[-1].key == f"m/model-{len(counts):05}-of-{len(counts):05}.safetensors"
    index = json.loads(index_text(LAYOUT, files, {}))
    assert index["metadata"]["total_size"] == 30
    assert index["weight_map"]["c"] == files[-1].key.removeprefix("m/")


def test_shards_do_not_span_files():
    assert assign_parts(10, 2) == ((1, 5), (6, 10))
    assert assign_parts(10, 2, [1, 4, 6]) == ((1, 3), (4, 5), (6, 10))

"""Plan a multi-file output with an index, in the layout that transformers uses for large models.

Each file holds consecutive tensors and therefore consecutive parts. Part numbers restart at 1 in
each file's upload, so a function handles a file exactly like a single-file model.
"""

import json
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._shared.documents.keys import INDEX_SUFFIX
from gradsharding.formats import UpdateHeader

_FIRST_PART = attrgetter("first_part")
_START = attrgetter("start")


class OutputFile(NamedTuple):
    """An output file that holds the next ``tensors`` tensors of the layout."""

    key: str
    tensors: int
    upload: str = ""
    header_length: int = 0
    first_part: int = 0
    """The plan-wide number of the file's first part."""


def split_as(
    layout: TensorLayout, headers: Iterable[UpdateHeader], output_key: str
) -> tuple[OutputFile, ...]:
    """Split the output like most of the updates that have its tensor order, possibly into one file.

    The first update breaks ties.
    """
    order = [tensor.name for tensor in layout.tensors]
    votes: Counter[tuple[int, ...]] = Counter()
    known: dict[int, bool] = {}  # headers with equal tensors share one tuple
    for header in headers:
        if id(header.tensors) not in known:
            known[id(header.tensors)] = [tensor.name for tensor in header.tensors] == order
        if known[id(header.tensors)]:
            votes[_borders(header)] += 1
    chosen = max(votes, key=votes.__getitem__) if votes else ()
    edges = [0, *sorted(set(chosen) - {0, len(order)}), len(order)]
    stem = output_key.removesuffix(INDEX_SUFFIX)
    count = len(edges) - 1
    return tuple(
        OutputFile(f"{stem}-{number:05}-of-{count:05}.safetensors", end - start)
        for number, (start, end) in enumerate(pairwise(edges), start=1)
    )


def _borders(header: UpdateHeader) -> tuple[int, ...]:
    """Return the index of the first tensor in each file after the first."""
    return tuple(bisect_left(header.tensors, file.start, key=_START) for file in header.further)


def file_layout(layout: TensorLayout, files: Sequence[OutputFile], index: int) -> TensorLayout:
    """Return the layout of one of the files."""
    first = sum(file.tensors for file in files[:index])
    return TensorLayout.of(
        tensor[:3] for tensor in layout.tensors[first : first + files[index].tensors]
    )


def file_at(files: Sequence[OutputFile], part: int) -> int:
    """Return the index of the file that contains a plan-wide part number."""
    return bisect_right(files, part, key=_FIRST_PART) - 1


def index_text(
    layout: TensorLayout, files: Sequence[OutputFile], metadata: Mapping[str, str]
) -> bytes:
    """Serialize the index, which gives each tensor's file and the total size."""
    names = (file.key.rpartition("/")[2] for file in files for _ in range(file.tensors))
    places = {tensor.name: name for tensor, name in zip(layout.tensors, names, strict=True)}
    document = {"metadata": {"total_size": layout.size, **metadata}, "weight_map": places}
    return json.dumps(document, indent=2).encode() + b"\n"

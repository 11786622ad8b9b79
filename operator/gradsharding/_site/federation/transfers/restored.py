"""Give whole weights back what the trainer lost when it loaded the round's base. This loads numpy.

The round subtracts its base from the weights. If a trainer has rounded an F32 base to BF16, that
error would count as training, and FedAdam would scale it up to a full step. So such a tensor is
sent in the wider dtype, with the discarded part added again. Skipped tensors are carried along.

Deltas get the same corrections from ``encode_delta`` and ``pair_tensors``.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from gradsharding._site.model_files import floats
from gradsharding._site.model_files.carried import carried_tensors
from gradsharding._site.model_files.deltas import differences_in
from gradsharding._site.model_files.reading import StoredTensor
from gradsharding._site.transport.sources.content import Content, MemoryContent, merged
from gradsharding.formats.header import TensorEntry
from gradsharding.formats.metadata.frozen import with_selected_sketches
from gradsharding.formats.precision import rounds_values
from gradsharding_reducer.task import DTYPES

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from numpy.typing import NDArray

    from gradsharding._site.federation.local_update import LocalUpdate
    from gradsharding._site.model_files.spans import Tensor
    from gradsharding._site.transport.sources.shards import OpenFiles

    Floats = NDArray[Any]


def restored_weights(
    update: LocalUpdate,
    base: Mapping[str, StoredTensor],
    is_selected: Callable[[str], bool],
    opened: OpenFiles,
) -> Content | None:
    """Present the selected weights as one corrected file, or return None if they lack nothing.

    Nothing is written to disk, and equal inputs give equal bytes, so the upload can resume.
    """
    saved = {name: tensor for name, tensor in update.tensors().items() if is_selected(name)}
    carried = carried_tensors(base, saved)
    rounded = _rounded_tensors(saved, base)
    if not carried and not rounded:
        return None
    tensors = [*saved.values(), *carried.values()]
    paths = {tensor.path for tensor in tensors if isinstance(tensor, StoredTensor)}
    files = {path: opened.add(path) for path in paths}
    entries = []
    for tensor in tensors:
        dtype = tensor.dtype
        if isinstance(tensor, StoredTensor):
            content = files[tensor.path]
            offset = tensor.offset
        else:
            content = MemoryContent(list(tensor.chunks))
            offset = 0
        if tensor.name in rounded:
            content = _Widened(content, offset, dtype, base[tensor.name])
            dtype = content.dtype
            offset = 0
        size = math.prod(tensor.shape) * DTYPES[dtype]
        entry = TensorEntry(tensor.name, dtype, tuple(tensor.shape), 0, size)
        entries.append((entry, content, offset))
    metadata = {**update.model.metadata, **update.metadata}
    return merged(entries, with_selected_sketches(metadata, is_selected))


def _rounded_tensors(saved: Mapping[str, Tensor], base: Mapping[str, StoredTensor]) -> set[str]:
    stepped = differences_in({name: (tensor.dtype, tensor.shape) for name, tensor in base.items()})
    return {
        name
        for name in stepped & saved.keys()
        if rounds_values(saved[name].dtype, base[name].dtype)
        and tuple(saved[name].shape) == base[name].shape
    }


class _Widened(Content):
    """The corrected values of the tensor at an offset of ``source``, computed as they are read."""

    def __init__(self, source: Content, offset: int, saved_dtype: str, base: StoredTensor) -> None:
        self._source = source
        self._offset = offset
        self._saved_dtype = saved_dtype
        self._base = base
        self.dtype = "F64" if base.dtype == "F64" else "F32"
        self.size = math.prod(base.shape) * DTYPES[self.dtype]

    def read(self, start: int, end: int) -> bytes:
        width = DTYPES[self.dtype]
        first, excess = divmod(start, width)
        stop = math.ceil(end / width)
        starts = range(first, stop, floats.TILE)
        data = b"".join(self._tile(at, min(at + floats.TILE, stop)) for at in starts)
        return data[excess : excess + end - start]

    def check_unchanged(self) -> None:
        self._source.check_unchanged()  # each read checks the base

    def _tile(self, first: int, stop: int) -> memoryview:
        width = DTYPES[self._saved_dtype]
        data = self._source.read(self._offset + first * width, self._offset + stop * width)
        stored_base = self._base.read_range(first, stop)
        if (self._saved_dtype, self._base.dtype) == ("BF16", "F32"):
            # The usual case is much faster without float64. BF16 is the upper half of an F32.
            bits = np.left_shift(np.frombuffer(data, "<u2"), 16, dtype=np.uint32)
            return _corrected(bits.view(np.float32), stored_base.view("<f4"), _nearest_bf16).data
        weights = floats.decoded(memoryview(data), self._saved_dtype)
        base = floats.decoded(stored_base.data, self._base.dtype)
        rounded = partial(floats.rounded, dtype=self._saved_dtype)
        return floats.encoded(_corrected(weights, base, rounded), self.dtype)


def _nearest_bf16(values: Floats) -> Floats:
    """Round F32 values to the precision of BF16, with ties to even."""
    bits = values.view(np.uint32)
    is_odd = (bits >> 16) & 1
    nearest: NDArray[Any] = (bits + 0x7FFF + is_odd) & 0xFFFF0000
    return nearest.view(np.float32)


def _corrected(weights: Floats, base: Floats, rounded: Callable[[Floats], Floats]) -> Floats:
    """Return the base plus the trainer's step, where that still rounds to the trainer's value.

    A value that has shrunk is more precise than the base's error, which could make a variance
    negative or a pruned weight nonzero. It stays as it is.
    """
    loaded = rounded(base)
    with np.errstate(all="ignore"):
        stepped = base + (weights - loaded)
    stepped = np.where(weights == loaded, base, stepped)  # an infinity, as in a mask, has no step
    return np.where(rounded(stepped) == weights, stepped, weights)

"""Read parts of an input: ranges of its tensors, its tied copies, and the files next to them."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from gradsharding._shared.documents.config_limits import MAX_BYTES
from gradsharding.formats.header import AdditionalFile
from gradsharding.formats.json_text import json_fields
from gradsharding.formats.model_config import ties_embeddings
from gradsharding.formats.tensor_roles import TIEABLE, is_untrained
from gradsharding_reducer.task import DTYPES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from numpy.typing import NDArray

    from gradsharding._tools.averaging.bucket import InputBucket
    from gradsharding.formats import TensorEntry, UpdateHeader
    from gradsharding.formats.selection import TensorPatterns

_BLOCK_BYTES = 4 << 20
_SAMPLED_ELEMENTS = 4096
_FLOATS = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "BF16": "<u2"}


@dataclass(frozen=True, slots=True)
class StoredModel:
    """An input or the base. Its methods raise UpdateError and StoreError.

    Attributes:
        name: The path or URL that the user gave.
        bucket: Holds all its files.
        header: The logical header of its weights.
        keys: The keys of the weights' files, in the header's order.
        files: The keys of its config and tokenizer files, by file name.
    """

    name: str
    bucket: InputBucket
    header: UpdateHeader
    keys: Sequence[str]
    files: Mapping[str, str]

    def tensors(self) -> dict[str, TensorEntry]:
        """Index the tensors by name. Not cached, because inputs share their headers' memory."""
        return {tensor.name: tensor for tensor in self.header.tensors}

    def blocks(self, tensor: TensorEntry) -> Iterator[bytes]:
        """Read the stored bytes of a tensor, a block at a time."""
        for start in range(tensor.start, tensor.end, _BLOCK_BYTES):
            yield self._read(start, min(_BLOCK_BYTES, tensor.end - start))

    def sample(self, tensor: TensorEntry) -> NDArray[np.float64]:
        """Read the first values of a plain floating-point tensor. Other tensors give none."""
        if tensor.dtype not in _FLOATS or tensor.name in self.header.encodings:
            return np.empty(0)
        length = min(tensor.end - tensor.start, _SAMPLED_ELEMENTS * DTYPES[tensor.dtype])
        data = self._read(tensor.start, length) if length else b""
        values = np.frombuffer(data, _FLOATS[tensor.dtype])
        if tensor.dtype == "BF16":  # the upper half of a float32
            values = (values.astype(np.uint32) << 16).view(np.float32)
        return values.astype(np.float64)

    def file(self, name: str) -> bytes:
        """Read a config or tokenizer file. One that is missing or too large to copy is empty."""
        info = self.bucket.stat(self.files[name]) if name in self.files else None
        if info is None or not 0 < info.size <= MAX_BYTES:
            return b""
        return self.bucket.read(info.key, 0, info.size)

    def document(self, name: str) -> dict[str, Any]:
        """Parse a file as a JSON object. Anything else gives an empty one."""
        return json_fields(self.file(name))

    def _read(self, start: int, length: int) -> bytes:
        files = (AdditionalFile(0, self.header.data_start), *self.header.further)
        number = bisect_right(files, start, key=lambda file: file.start) - 1
        offset = files[number].data_start + start - files[number].start
        return self.bucket.read(self.keys[number], offset, length)


def dispensable_tensors(models: Sequence[StoredModel], selection: TensorPatterns) -> set[str]:
    """Name the tensors that some models lack, if each is untrained or an exact copy of another.

    Whether a checkpoint repeats its embedding as ``lm_head.weight`` depends on the code that saved
    it. Loaders restore the tie from the config, so the copy can be left out.
    """
    shared = set(filter(selection.takes, models[0].tensors()))
    for model in models[1:]:
        shared &= model.tensors().keys()
    copies: set[str] = set()
    untrained: set[str] = set()
    for model in models:
        for tensor in model.header.tensors:
            if tensor.name in shared or not selection.takes(tensor.name):
                continue
            if is_untrained(tensor.name, tensor.shape):
                untrained.add(tensor.name)
            elif TIEABLE.fullmatch(tensor.name) and _is_copy(model, tensor, shared):
                copies.add(tensor.name)
            else:
                return set()
    if copies and any(_is_untied(model.document("config.json")) for model in models):
        return set()
    return copies | untrained


def _is_copy(model: StoredModel, tensor: TensorEntry, shared: Collection[str]) -> bool:
    return any(
        other.name in shared
        and (other.dtype, other.shape) == (tensor.dtype, tensor.shape)
        and other.end - other.start == tensor.end - tensor.start  # their encodings may differ
        and all(a == b for a, b in zip(model.blocks(tensor), model.blocks(other), strict=True))
        for other in model.header.tensors
    )


def _is_untied(config: Mapping[str, Any]) -> bool:
    """Check whether a loader would initialize a missing head randomly, instead of tying it."""
    return ties_embeddings(config) is False

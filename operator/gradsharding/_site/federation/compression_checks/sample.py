"""Read the same few blocks of a tensor in every round, however large it is."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from gradsharding._site.model_files import floats, spans
from gradsharding._site.model_files.reading import StoredTensor
from gradsharding.formats.metadata.encoding import MIN_ENCODED_ELEMENTS
from gradsharding_reducer.task import BLOCK, DTYPES

if TYPE_CHECKING:
    from collections.abc import Iterable

    from gradsharding._site.model_files.spans import Tensor
    from gradsharding_reducer.elements import Doubles

BLOCKS = MIN_ENCODED_ELEMENTS // BLOCK
"""The size of a sample. Every quantized tensor has at least this many blocks."""


def size_of(tensor: Tensor) -> int:
    """Count a tensor's values."""
    return math.prod(tensor.shape)


def stride_of(tensor: Tensor) -> int:
    """Return the number of values from the start of one sampled block to that of the next."""
    return size_of(tensor) // BLOCK // BLOCKS * BLOCK


def sample(tensor: Tensor, blocks: int = BLOCKS) -> Doubles:
    """Return evenly spaced quantization blocks, one in each row."""
    stride = stride_of(tensor)
    if isinstance(tensor, StoredTensor):
        table = tensor._replace(shape=(blocks, stride))
        data = table.read_part((slice(0, blocks), slice(0, BLOCK)))
    else:
        width = DTYPES[tensor.dtype]
        stored = np.frombuffer(spans.plain_data(tensor), np.uint8, blocks * stride * width)
        data = stored.reshape(blocks, -1)[:, : BLOCK * width].flatten()
    return floats.decoded(data.data, tensor.dtype).reshape(blocks, BLOCK)


def spread(tensors: Iterable[Tensor], limit: int) -> list[Tensor]:
    """Choose up to ``limit`` tensors of all sizes, from the largest to the smallest."""
    ordered = sorted(tensors, key=lambda tensor: (-size_of(tensor), tensor.name))
    if len(ordered) <= limit:
        return ordered
    last = len(ordered) - 1
    return [ordered[number * last // (limit - 1)] for number in range(limit)]

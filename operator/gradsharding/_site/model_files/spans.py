"""Divide tensors into spans, which threads read and compute independently of each other.

The caller writes the results in order, so neither the bits nor the first error depend on the number
of threads.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, overload

import numpy as np

from gradsharding._shared.parallel import results_in_order, usable_cores
from gradsharding._site.model_files import floats
from gradsharding._site.model_files.reading import StoredTensor
from gradsharding._site.model_files.writing import TensorToWrite
from gradsharding_reducer.task import DTYPES, stored_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Iterator, Sequence


Tensor = StoredTensor | TensorToWrite

SPAN = 8 * floats.TILE
"""Elements per span: enough that a thread spends most of its time without the GIL."""

MAX_THREADS = 4
"""Bounds the memory. One thread writes all results, so more threads would mostly wait for it."""

_ELEMENTS_PER_THREAD = 16 * SPAN
"""A thread is started only for work that takes far longer than starting it."""

_REUSED_BYTES_PER_THREAD = 4 << 20


def threads_for(elements: int) -> int:
    """Return the number of threads with which this process computes so many elements."""
    return max(1, min(usable_cores(), MAX_THREADS, elements // _ELEMENTS_PER_THREAD))


def computed[R](
    calls: Iterable[Callable[[], R]], shapes: Iterable[Sequence[int]], threads: int | None
) -> Generator[R]:
    """Yield the results of the calls for the spans of tensors with these shapes, in order.

    Close the generator to end its threads. By default, ``threads_for`` chooses their number.
    """
    threads = threads or threads_for(sum(math.prod(shape) for shape in shapes))
    _keep_freed_memory(threads * _REUSED_BYTES_PER_THREAD)
    return results_in_order(calls, threads, name="gradsharding-spans")


def _keep_freed_memory(size: int) -> None:
    """Make the C library reuse the buffers of one span for the next.

    glibc returns free memory to the system once it exceeds twice the largest block freed so far (see
    ``M_MMAP_THRESHOLD`` in mallopt(3)). Every span would then fault its pages in again, which takes
    longer than masking it. The block that this frees is never touched, so it occupies no memory.
    """
    np.empty(size, np.uint8)


@overload
def split(tensor: StoredTensor) -> Iterator[StoredTensor]: ...
@overload
def split(tensor: Tensor) -> Iterator[Tensor]: ...
def split(tensor: Tensor) -> Iterator[Tensor]:
    """Yield each span as a flat tensor. One in a file is read only by the thread that uses it."""
    if isinstance(tensor, TensorToWrite):
        for data in floats.stored_tiles(tensor.chunks, tensor.dtype, SPAN):
            yield tensor._replace(shape=(len(data) // DTYPES[tensor.dtype],), chunks=[data])
        return
    count = math.prod(tensor.shape)
    for first in range(0, count, SPAN):
        offset = tensor.offset + stored_bytes(tensor.encoding, first)
        yield tensor._replace(shape=(min(SPAN, count - first),), offset=offset)


def plain(tensor: Tensor) -> TensorToWrite:
    """Return a tensor in its own dtype, to be read on demand."""
    return tensor.plain() if isinstance(tensor, StoredTensor) else tensor


def plain_data(span: Tensor) -> memoryview:
    """Return the bytes of a span in its own dtype."""
    return _joined(plain(span).chunks)


def stored_data(span: StoredTensor) -> memoryview:
    """Return the bytes of a span as they are stored."""
    return _joined(span.stored())


def _joined(chunks: Iterable[memoryview]) -> memoryview:
    parts = list(chunks)
    return parts[0] if len(parts) == 1 else memoryview(b"".join(parts))

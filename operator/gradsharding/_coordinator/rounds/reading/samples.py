"""Read and summarize a few values of an update or a model, without NumPy.

Their positions follow from the tensors' names and shapes alone, so that a verdict depends neither
on the order in a file nor on its dtypes and encodings.
"""

from __future__ import annotations

import math
import struct
import threading
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._coordinator.planning.inputs.layout import placed
from gradsharding._coordinator.planning.inputs.sampling import SAMPLED_TENSORS, is_large_float
from gradsharding._shared.parallel import read_each
from gradsharding.formats.metadata.buffers import mark_in, marked_buffers
from gradsharding.formats.resemblance import resemblance
from gradsharding.formats.tensor_roles import statistics
from gradsharding_reducer.task import BLOCK, INT1, INT8, QUANTIZATIONS, Extent, stored_bytes

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from gradsharding._coordinator.rounds.reading.update_reader import UpdateReader
    from gradsharding.formats import TensorEntry, UpdateHeader

Sample = dict[tuple[str, tuple[int, ...]], tuple[float, ...]]
"""Some values of a few tensors, by name and shape."""

STRUCT_CODES = {"F64": "d", "F32": "f", "F16": "e", "BF16": "f", "I64": "q", "I32": "i"}

_VALUES = 4 * BLOCK

_MAX_OVERLAPPED_UPDATES = 4
"""Sites wait for the last few updates, so their tensors are read concurrently. With more updates,
a thread and a connection for each read would cost more time than they save."""


class Magnitude(NamedTuple):
    """A summary of an update's sample. Sizes are root mean squares.

    Attributes:
        tensors: Identifies the sampled tensors. Only samples of the same ones are comparable.
        values: The number of sampled values.
        negative: One bit for each value, which is set if it is below zero.
        size: The size of the values.
        model: The size of the same values in the model, or 0 if it is unknown.
        distance: The size of their differences.
        resembles: ``Weights`` or ``Deltas``, if the comparison with the model suggests either.
    """

    tensors: int
    values: int
    negative: int
    size: float
    model: float = 0.0
    distance: float = 0.0
    resembles: str | None = None

    @property
    def step(self) -> float:
        """The size of what training changed, in weights or deltas. 0 if the model is unknown."""
        return min(self.size, self.distance)

    @property
    def is_untrained(self) -> bool:
        """Whether it is zero or the model itself, and so shows nothing about training."""
        return not (self.step if self.model else self.size)

    @property
    def may_be_empty_rows(self) -> bool:
        """Whether it is a few zeros, as from a site that has no data for some clusters or classes."""
        return not self.size and self.values <= 2 * _VALUES

    def agrees(self, other: Magnitude) -> bool:
        """Whether nine in ten signs are equal, as between counts, or weights from one start."""
        return 10 * (self.negative ^ other.negative).bit_count() < self.values


class Sampler:
    """Thread-safe reader of samples. Its methods raise what ``reader`` raises.

    It samples the tensors of the ``model``'s sample, unless an update has none of them.
    """

    def __init__(self, buffers: Sequence[str] | None, model: Sample | None = None) -> None:
        self._buffers = buffers
        self._model = model or {}
        self._overlaps_reads = True
        # Choosing takes time and memory for each tensor, and most updates share their tensors.
        self._lock = threading.Lock()
        self._last: tuple[Sequence[TensorEntry], str, list[TensorEntry]] = (), "", []

    def expect(self, updates: int) -> None:
        """Announce that this many updates are about to be sampled, each in a thread of its own."""
        self._overlaps_reads = updates <= _MAX_OVERLAPPED_UPDATES

    def read(self, header: UpdateHeader, reader: UpdateReader) -> Sample:
        """Read from a few trained tensors."""
        mark = mark_in(header.metadata)
        with self._lock:
            tensors, last_mark, chosen = self._last
            if tensors is not header.tensors or last_mark != mark:
                chosen = self._choose(header.tensors, mark)
                self._last = header.tensors, mark, chosen
        read = partial(read_values, header, reader)
        values = read_each(read, chosen) if self._overlaps_reads else list(map(read, chosen))
        return dict(zip(((tensor.name, tensor.shape) for tensor in chosen), values, strict=True))

    def measure(self, header: UpdateHeader, reader: UpdateReader) -> Magnitude | None:
        """Summarize an update's sample. Values that are not finite are left to the reducers."""
        sample = self.read(header, reader)
        values = sum(sample.values(), ())
        start = sum((self._model.get(tensor, ()) for tensor in sample), ())
        norm = math.hypot(*values)
        model_norm = math.hypot(*start)
        # Finite norms prove that all values are finite. An infinite norm may be only an overflow.
        is_finite = math.isfinite(norm + model_norm) or all(map(math.isfinite, values + start))
        if not values or not is_finite:
            return None
        root = math.sqrt(len(values))
        pairs = [(own, self._model[tensor]) for tensor, own in sample.items() if start]
        return Magnitude(
            tensors=hash(tuple(sample)),
            values=len(values),
            negative=int("".join(["1" if value < 0.0 else "0" for value in values]), 2),
            size=norm / root,
            model=model_norm / root,
            distance=math.dist(values, start) / root if start else 0.0,
            resembles=resemblance(pairs),
        )

    def _choose(self, tensors: Sequence[TensorEntry], mark: str) -> list[TensorEntry]:
        names = [tensor.name for tensor in tensors]
        skipped = statistics(names, self._buffers).union(marked_buffers(mark, names) or ())
        trained = sorted(
            tensor
            for tensor in tensors
            if is_large_float(tensor.dtype, tensor.shape) and tensor.name not in skipped
        )
        shared = [tensor for tensor in trained if (tensor.name, tensor.shape) in self._model]
        return shared or trained[:: math.ceil(len(trained) / SAMPLED_TENSORS) or 1]


def read_values(
    header: UpdateHeader, reader: UpdateReader, tensor: TensorEntry
) -> tuple[float, ...]:
    """Read the middle of a tensor in one request. Raises what ``reader`` raises."""
    encoding = header.encodings.get(tensor.name, tensor.dtype)
    elements = math.prod(tensor.shape)
    count = min(_VALUES, elements)
    first = (elements - count) // 2 // BLOCK * BLOCK
    length = stored_bytes(encoding, count)
    extent = Extent(0, length, 0, tensor.start + stored_bytes(encoding, first))
    data = reader.read(placed((extent,), header), 0, length)
    if encoding in QUANTIZATIONS:
        return tuple(_dequantized(data, encoding))[:count]
    if encoding == "BF16":  # the upper half of a float32
        data = b"".join(bytes(2) + data[at : at + 2] for at in range(0, length, 2))
    return struct.unpack(f"<{count}{STRUCT_CODES[encoding]}", data)


def _dequantized(data: bytes, encoding: str) -> Iterator[float]:
    """Decode the blocks that docs/reference/formats.md describes."""
    code_bytes = QUANTIZATIONS[encoding].block_bytes - 4
    for scale, packed in struct.iter_unpack(f"<f{code_bytes}s", data):
        if encoding == INT8:
            codes = list(struct.unpack(f"{BLOCK}b", packed))
        elif encoding == INT1:  # the values stay rotated, which keeps their norm
            codes = [-16 if byte >> bit & 1 else 16 for byte in packed for bit in range(8)]
        else:
            codes = [((byte >> shift & 15) ^ 8) - 8 for byte in packed for shift in (0, 4)]
        yield from (code * scale for code in codes)

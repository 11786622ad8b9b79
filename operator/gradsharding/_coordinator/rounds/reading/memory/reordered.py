"""Keep a large model's tensors in another order without a second copy of them.

The safetensors library sorts each file's tensors by name. Sites that split one model into files of
different sizes therefore each have an order of their own.
"""

from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import overload

from gradsharding.formats import TensorEntry


@dataclass(frozen=True, slots=True)
class Reordered(Sequence[TensorEntry]):
    """The tensors of ``original`` at other offsets, in twelve bytes each. Arrays are not hashable,
    so the numbers are kept as bytes."""

    original: Sequence[TensorEntry]
    _indexes: bytes
    _starts: bytes

    @staticmethod
    def of(original: Sequence[TensorEntry], tensors: Sequence[TensorEntry]) -> Reordered | None:
        """Describe ``tensors``, or return None if they differ in more than order and offsets."""
        if len(tensors) != len(original):
            return None
        by_name = {tensor.name: index for index, tensor in enumerate(original)}
        indexes = array("I")
        for tensor in tensors:
            index = by_name.get(tensor.name)
            if index is None or _moved(original[index], tensor.start) != tensor:
                return None
            indexes.append(index)
        starts = array("Q", (tensor.start for tensor in tensors))
        return Reordered(original, indexes.tobytes(), starts.tobytes())

    def __len__(self) -> int:
        return len(self.original)

    def __iter__(self) -> Iterator[TensorEntry]:
        indexes = memoryview(self._indexes).cast("I")
        starts = memoryview(self._starts).cast("Q")
        for index, start in zip(indexes, starts, strict=True):
            yield _moved(self.original[index], start)

    @overload
    def __getitem__(self, position: int) -> TensorEntry: ...
    @overload
    def __getitem__(self, position: slice) -> Sequence[TensorEntry]: ...
    def __getitem__(self, position: int | slice) -> TensorEntry | Sequence[TensorEntry]:
        if isinstance(position, slice):
            return tuple(self)[position]
        index = memoryview(self._indexes).cast("I")[position]
        start = memoryview(self._starts).cast("Q")[position]
        return _moved(self.original[index], start)


def _moved(tensor: TensorEntry, start: int) -> TensorEntry:
    end = start + tensor.end - tensor.start
    return TensorEntry(tensor.name, tensor.dtype, tensor.shape, start, end)

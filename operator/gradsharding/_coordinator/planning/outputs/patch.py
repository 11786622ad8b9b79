"""Lay out a round's patch, and partition the outputs of a round that writes one.

All outputs share their part numbers, and the patch is the smallest of them. Its minimum part size
makes the parts of the others large, so they are never longer than that minimum requires.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from operator import attrgetter
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.outputs.parts import PlannedPart
from gradsharding.formats.metadata import encoding, patch
from gradsharding_reducer.task import (
    BLOCK,
    DTYPES,
    QUANTIZATIONS,
    Run,
    Span,
    StateIndex,
    StoredIndex,
    spans_of,
)

_END = attrgetter("end")


@dataclass(frozen=True)
class PatchLayout:
    """The aggregated tensors of ``model``, the large floats among them in ``quantization``."""

    model: TensorLayout
    quantization: str

    @cached_property
    def _encoded(self) -> dict[str, encoding.EncodedTensor]:
        verbatim = self.model.statistics | self.model.quantized
        kinds = (tensor[:3] for tensor in self.model.combined)
        return encoding.chosen_encodings(kinds, self.quantization, verbatim)

    @cached_property
    def spans(self) -> tuple[Span, ...]:
        """The map from canonical offsets to those in the patch's data section."""
        return spans_of(
            (dtype, start, end, self.quantization if name in self._encoded else dtype)
            for name, dtype, _, start, end in self.model.combined
        )

    @property
    def borders(self) -> frozenset[int]:
        """The canonical offsets at which runs must end, so that their tiles are whole blocks."""
        quantized = (span for span in self.spans if span.encoding in QUANTIZATIONS)
        return frozenset(at for span in quantized for at in (span.start, span.end))

    def at(self, offset: int) -> int:
        """Return the bytes of the patch's data up to a canonical offset that splits no block."""
        return StoredIndex(self.spans).range(0, offset)[1]

    def stored(self) -> TensorLayout:
        """Return the tensors as the patch stores them."""
        return TensorLayout.of(
            (name, *(self._encoded[name].stored if name in self._encoded else (dtype, shape)))
            for name, dtype, shape, _, _ in self.model.combined
        )

    def metadata(self, target: patch.PatchTarget) -> dict[str, str]:
        """Return the header's description of the encodings, the base and the new model."""
        return encoding.describe(self._encoded) | patch.describe(target)


class Lengths(NamedTuple):
    """A number of bytes for each kind of output."""

    model: int
    state: int
    patch: int


def shortest_parts(
    layout: PatchLayout, runs: Sequence[Run], minimum: Lengths, headers: Lengths
) -> tuple[PlannedPart, ...]:
    """Partition the model into the shortest parts that give every output its ``minimum``.

    Args:
        layout: The patch's layout.
        runs: The runs of the pass. Parts end on a multiple of ``BLOCK`` elements within them.
        minimum: The minimum size of all parts but the last.
        headers: The header lengths, which count towards part 1.

    Returns:
        Parts that hold data of every output.
    """
    size = layout.model.size
    states = StateIndex(runs)

    def position(offset: int) -> Lengths:
        offset = _next_block(runs, offset)
        return Lengths(offset, states.at(offset), layout.at(offset))

    def reaches(targets: Sequence[int], offset: int) -> bool:
        return all(at >= target for at, target in zip(position(offset), targets, strict=True))

    parts: list[PlannedPart] = []
    start = 0
    filled = headers
    length = 0
    while start < size:
        rows = zip(position(start), minimum, filled, strict=True)
        targets = [at + max(1, needed - header) for at, needed, header in rows]
        is_enough = partial(reaches, targets)
        end = start + length  # most parts are as long as the one before
        if end > size or not is_enough(end) or is_enough(end - 1):
            end = bisect_left(range(size), True, start, key=is_enough)
        length = end - start
        end = _next_block(runs, end)
        if not states.span(end, size):  # the rest would have empty state parts
            end = size
        parts.append(PlannedPart(len(parts) + 1, start, end))
        start = end
        filled = Lengths(0, 0, 0)
    return tuple(parts)


def _next_block(runs: Sequence[Run], offset: int) -> int:
    """Round an offset inside a run up to a multiple of ``BLOCK`` elements, or to the run's end."""
    index = bisect_right(runs, offset, key=_END)
    if index == len(runs) or offset <= runs[index].start:
        return offset
    dtype, start, end = runs[index]
    return min(end, offset + -(offset - start) % (BLOCK * DTYPES[dtype]))


class PatchParts(NamedTuple):
    """The parts of a round with a patch, which do not depend on memory or shards.

    Attributes:
        spans: The patch's spans.
        parts: The model's parts.
        longest: The size of the longest part of each output, the model's first.
    """

    spans: Sequence[Span]
    parts: Sequence[PlannedPart]
    longest: Sequence[int]

"""Count the GETs that scattered tensors add, by the reducer's rules for merging nearby ranges."""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from gradsharding_reducer.task import MAX_GAP, Extent, Run


class Scatter(NamedTuple):
    """The fragmentation of a round's inputs, compared with one contiguous range each.

    Attributes:
        short_gap_bytes: The bytes between selected tensors that are part of their blocks.
        long_gaps: The number of gaps between selected tensors that end a block.
        breaks: The number of places, over all inputs, at which a response cannot continue.
    """

    short_gap_bytes: int = 0
    long_gaps: int = 0
    breaks: int = 0

    @staticmethod
    def of(runs: Sequence[Run], extents: Sequence[Sequence[Extent]]) -> Scatter:
        """Analyze a round's runs and the extents of each input."""
        gaps = [b.start - a.end for a, b in pairwise(run for run in runs if run.end > run.start)]
        return Scatter(
            sum(gap for gap in gaps if gap <= MAX_GAP),
            sum(gap > MAX_GAP for gap in gaps),
            sum(
                a.object != b.object
                or not 0 <= b.offset - a.offset - a.length <= MAX_GAP
                or b.start - a.start - a.length > MAX_GAP
                for own in extents
                for a, b in pairwise(extent for extent in own if extent.length)
            ),
        )

    def ranged_gets(self, contiguous: int, objects: int, base_objects: int) -> int:
        """Return the GETs of ranged reads that would be ``contiguous`` without breaks or long gaps.

        ``base_objects`` counts the base and the state vectors. A long gap adds a folded
        block to each of them, and a copied block to the base. Streamed reads add only ``breaks``.
        """
        if self.long_gaps:
            contiguous = max(contiguous, objects)
        return contiguous + self.breaks + self.long_gaps * (base_objects + 1)

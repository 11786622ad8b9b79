"""Measurement passes, for methods that need norms or distances of whole updates first.

A measurement is a separate pass over the same shards. It writes no output and returns sums.

Each quantity is a sum of squares over the elements of all float tensors, and is independent of the
sharding: squares are summed in a fixed order within tiles aligned to the start of a run, and tile
sums are accumulated exactly.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from gradsharding_reducer.methods.base import AggregationMethod, Memory, Shape
from gradsharding_reducer.tiles import LEVELS, MEASURED_BYTES, MEASURED_ELEMENTS, SCRATCH_BYTES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from gradsharding_reducer.findings import Findings
    from gradsharding_reducer.methods.base import FoldMemory, MeasuringFold, Value

PAIRS_PER_READING = 40
"""The pairs of values compared in about the time to read one value, at the planner's rate.

The native kernels are faster, but numpy is slower on a slow CPU. Do not calibrate this again: part
sizes follow from it, so that would change existing rounds' plans.
"""


class Measurement(AggregationMethod):
    """A pass that only measures. Its ``fold`` returns a ``MeasuringFold``."""

    does: ClassVar[str] = "measuring"
    """The verb for this pass in messages, as in "measuring 5 updates"."""
    takes_weights = True
    tile = MEASURED_ELEMENTS
    """Parts and ranges end on a multiple of this many elements of a run."""
    least_range_bytes = MEASURED_BYTES
    """The minimum range size: one tile of the widest dtype."""

    @property
    def outputs(self) -> int:
        return 0

    def describe(self, sources: int) -> str:
        return f"{self.does} {sources} updates before aggregation"

    def quantities(self, sources: int) -> int:
        """Return the number of sums for this many updates."""
        raise NotImplementedError


class Distances(Measurement):
    """The squared distance of each pair of updates, in the order (0, 1), (0, 2), … (1, 2), …"""

    name = "Distances"
    does = "comparing"
    shape = Shape.GATHER

    def quantities(self, sources: int) -> int:
        return sources * (sources - 1) // 2

    def compared_pairs(self, sources: int) -> int:
        return self.quantities(sources)

    def memory(self, sources: int) -> Memory:
        rows = 2 * sources * MEASURED_ELEMENTS * 8
        return Memory(0, SCRATCH_BYTES + rows + self.quantities(sources) * LEVELS * 8)

    def answer_bytes(self, sources: int) -> int:
        # Measured with 256 updates: 21 MB for one part, 43 MB for three. With that many pairs, an
        # invocation has no time for more parts.
        return 1_300 * self.quantities(sources)

    def calculation(self, sources: int) -> float:
        return self.quantities(sources) / PAIRS_PER_READING

    def fold(
        self,
        weights: Sequence[int],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> MeasuringFold:
        from gradsharding_reducer.methods.folds.distances import DistancesFold  # loads numpy

        return DistancesFold(len(weights), memory, findings)


class Norms(Measurement):
    """The squared norm of each update, for updates that are already differences."""

    name = "Norms"
    shape = Shape.STREAMING

    def quantities(self, sources: int) -> int:
        return sources

    def memory(self, sources: int) -> Memory:
        return Memory(8, SCRATCH_BYTES)

    def fold(
        self,
        weights: Sequence[int],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> MeasuringFold:
        from gradsharding_reducer.methods.folds.norms import NormsFold  # loads numpy

        return NormsFold(len(weights), memory, findings, from_base=self.needs_base)


class NormsFromBase(Norms):
    """The squared norm of each update's difference from the base."""

    name = "NormsFromBase"
    needs_base = True


MEASUREMENTS: dict[str, Measurement] = {
    measurement.name: measurement for measurement in (Distances(), Norms(), NormsFromBase())
}
"""Every measurement, by its name in a task's ``measure`` field."""


def pairs(sources: int) -> list[tuple[int, int]]:
    """Return all pairs of update indices, in the order in which their distances are reported."""
    return [(i, j) for i in range(sources) for j in range(i + 1, sources)]

"""The shared declaration of the methods that sort each element's values."""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING

from gradsharding_reducer.methods.base import AggregationMethod, Memory, Shape
from gradsharding_reducer.tiles import ROW_ELEMENTS, ROWS_BYTES, SCRATCH_BYTES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from gradsharding_reducer.findings import Findings
    from gradsharding_reducer.methods.base import FoldMemory, ServerFold, Value
    from gradsharding_reducer.methods.folds.gather import GatherFold


class SortingMethod(AggregationMethod):
    """An unweighted method that needs the values of all updates at once."""

    shape = Shape.GATHER
    takes_weights = False
    takes_base = True

    def memory(self, sources: int) -> Memory:
        return Memory(accumulator=0, scratch=SCRATCH_BYTES + ROWS_BYTES + 2 * 8 * ROW_ELEMENTS)

    @abstractmethod
    def fold(
        self,
        weights: Sequence[int],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> GatherFold: ...

    def stepped_fold(
        self,
        weights: Sequence[int],
        factors: Sequence[float] | None,
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
        patches: bool,
    ) -> ServerFold:
        own = self.memory(len(weights)).scratch
        fold = self.fold(
            weights, parameters, memory._replace(scratch=memory.scratch[:own]), findings
        )
        fold.add_step(memory.scratch[own:], patches)
        return fold

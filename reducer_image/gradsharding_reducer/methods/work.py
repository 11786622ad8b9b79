"""Combine a method with a round's options: clipping, noise, a base for deltas, and a patch."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding_reducer.dtypes import WIDTHS
from gradsharding_reducer.methods.base import RESIDUAL, STATE_DTYPE, AggregationMethod, Shape
from gradsharding_reducer.methods.clipping import Clipped
from gradsharding_reducer.tiles import step_bytes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from gradsharding_reducer.findings import Findings
    from gradsharding_reducer.methods.base import Fold, FoldMemory, Memory, Value
    from gradsharding_reducer.methods.clipping import KeyedNoise


def work_of(
    method: AggregationMethod,
    *,
    factors: Sequence[float] | None = None,
    noise: KeyedNoise | None = None,
    has_base: bool = False,
    deltas: bool = False,
    patches: bool = False,
) -> AggregationMethod:
    """Return the operation that an aggregating pass applies to each block.

    Args:
        method: The round's method.
        factors: The clipping factor of each update. None or empty without clipping.
        noise: The noise to add to the mean of clipped updates.
        has_base: Whether the round has a base model.
        deltas: Whether the updates are differences from the base rather than whole models.
        patches: Whether the round writes a patch, which requires a base and deltas.

    Returns:
        The method itself if no option applies to it, and otherwise a wrapper.
    """
    if has_base and deltas and method.takes_base and (patches or not method.needs_base):
        method = Stepped(method, patches)
    return Clipped(method, factors, has_base, noise) if factors else method


class Stepped(AggregationMethod):
    """Wraps a method so that its result is added to the base, and optionally written as a patch."""

    def __init__(self, method: AggregationMethod, patches: bool) -> None:
        self._method = method
        self.name: str = method.name  # type: ignore[misc]
        self.shape: Shape = method.shape  # type: ignore[misc]
        self.takes_weights: bool = method.takes_weights  # type: ignore[misc]
        self.steps: bool = method.steps  # type: ignore[misc]
        self.needs_base: bool = True  # type: ignore[misc]
        self.patches: bool = patches  # type: ignore[misc]
        self.vectors: tuple[str, ...] = method.vectors + (RESIDUAL,) * patches  # type: ignore[misc]

    def memory(self, sources: int) -> Memory:
        own = self._method.memory(sources)
        needed = step_bytes(len(self._method.vectors), self.patches, self.shape is Shape.GATHER)
        included = step_bytes(len(self._method.vectors)) if self.steps else 0
        return own._replace(scratch=own.scratch + needed - included)

    def most_elements(self, range_bytes: int) -> int:
        own = self._method.most_elements(range_bytes)
        # The state of a block of 16-bit floats must fit a range too.
        return min(own, range_bytes // WIDTHS[STATE_DTYPE]) if self.vectors else own

    def calculation(self, sources: int) -> float:
        return self._method.calculation(sources)

    def fold(
        self,
        weights: Sequence[int],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> Fold:
        return self._method.stepped_fold(weights, None, parameters, memory, findings, self.patches)

    def clipped_fold(
        self,
        weights: Sequence[int],
        factors: Sequence[float],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> Fold:
        return self._method.stepped_fold(
            weights, factors, parameters, memory, findings, self.patches
        )

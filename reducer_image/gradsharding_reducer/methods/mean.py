"""FedAvg: the weighted mean (McMahan et al., 2017). Weights of 1 give the uniform mean."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding_reducer.methods.base import AggregationMethod, Memory, Shape
from gradsharding_reducer.tiles import SCRATCH_BYTES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from gradsharding_reducer.findings import Findings
    from gradsharding_reducer.methods.base import Fold, FoldMemory, ServerFold, Value


class WeightedMean(AggregationMethod):
    """``sum(n_i * x_i) / sum(n_i)``, summed in float64 and rounded once. Supports clipping."""

    shape = Shape.STREAMING
    takes_weights = True
    takes_clipping = True
    takes_base = True

    def memory(self, sources: int) -> Memory:
        return Memory(accumulator=8, scratch=SCRATCH_BYTES)

    def fold(
        self,
        weights: Sequence[int],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> Fold:
        from gradsharding_reducer.methods.folds.mean import MeanFold  # loads numpy

        return MeanFold(weights, memory, findings)

    def clipped_fold(
        self,
        weights: Sequence[int],
        factors: Sequence[float],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> Fold:
        from gradsharding_reducer.methods.folds.clipped_mean import ClippedMeanFold  # loads numpy

        return ClippedMeanFold(weights, factors, memory, findings)

    def stepped_fold(
        self,
        weights: Sequence[int],
        factors: Sequence[float] | None,
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
        patches: bool,
    ) -> ServerFold:
        from gradsharding_reducer.methods.folds.server_step import ServerStepFold  # loads numpy

        return ServerStepFold(weights, None, memory, findings, factors=factors, patches=patches)


class FedAvg(WeightedMean):
    """The weighted mean of all updates. It takes no parameters."""

    name = "FedAvg"

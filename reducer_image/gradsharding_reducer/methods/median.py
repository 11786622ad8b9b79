"""FedMedian: the coordinate-wise median (Yin et al., 2018).

A minority of updates cannot move it outside the range of the others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding_reducer.methods.sorting import SortingMethod

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from gradsharding_reducer.findings import Findings
    from gradsharding_reducer.methods.base import FoldMemory, Value
    from gradsharding_reducer.methods.folds.gather import GatherFold


class FedMedian(SortingMethod):
    """The unweighted median. For an even count, it is the mean of the two middle values."""

    name = "FedMedian"

    def fold(
        self,
        weights: Sequence[int],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> GatherFold:
        from gradsharding_reducer.methods.folds.median import MedianFold  # loads numpy

        return MedianFold(len(weights), memory, findings)

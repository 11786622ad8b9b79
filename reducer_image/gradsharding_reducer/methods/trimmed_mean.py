"""FedTrimmedAvg: the coordinate-wise mean without the extreme values (Yin et al., 2018).

A minority of updates cannot move it outside the range of the others, most of which still count.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding_reducer.methods.base import Parameter
from gradsharding_reducer.methods.sorting import SortingMethod

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from gradsharding_reducer.findings import Findings
    from gradsharding_reducer.methods.base import FoldMemory, Value
    from gradsharding_reducer.methods.folds.gather import GatherFold


def trimmed(beta: Value, sources: int) -> int:
    """Return the number of values dropped from each end: ``floor(beta * sources)``.

    ``beta`` is taken as the decimal that was written, so 0.29 of 100 is 29; floats would give 28.
    """
    from fractions import Fraction  # a large import that other methods do not need

    return int(Fraction(str(beta)) * sources)


def _is_share(value: Value) -> bool:
    return not isinstance(value, str) and 0 <= value < 0.5


class FedTrimmedAvg(SortingMethod):
    """The unweighted mean after dropping ``floor(beta * n)`` of n values from each end."""

    name = "FedTrimmedAvg"
    parameters = (
        # The default matches flwr.server.strategy.FedTrimmedAvg.
        Parameter("beta", _is_share, "a number from 0 to below 0.5", default=0.2),
    )

    def fold(
        self,
        weights: Sequence[int],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> GatherFold:
        from gradsharding_reducer.methods.folds.trimmed_mean import TrimmedMeanFold  # loads numpy

        cut = trimmed(parameters["beta"], len(weights))
        return TrimmedMeanFold(len(weights), cut, memory, findings)

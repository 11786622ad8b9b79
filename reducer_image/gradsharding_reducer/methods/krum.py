"""Krum and MultiKrum (Blanchard et al., 2017) and Bulyan (El Mhamdi et al., 2018).

These methods ignore updates that are far from most others. An update's score is the sum of its
squared distances to its ``n - byzantine - 2`` nearest neighbors. The defaults match Flower's
strategies of the same names.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import TYPE_CHECKING, ClassVar

from gradsharding_reducer.methods.base import AggregationMethod, Floor, Memory, Parameter
from gradsharding_reducer.methods.mean import WeightedMean
from gradsharding_reducer.methods.measurements import pairs
from gradsharding_reducer.methods.sorting import SortingMethod
from gradsharding_reducer.tiles import WINDOW_BYTES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from gradsharding_reducer.findings import Findings
    from gradsharding_reducer.methods.base import FoldMemory, Value
    from gradsharding_reducer.methods.folds.gather import GatherFold

MAX_UPDATES = 256
"""The update limit of methods that compare all pairs, whose work grows quadratically."""


def _is_count(value: Value) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and 0 <= value < MAX_UPDATES


def _is_positive_count(value: Value) -> bool:
    return _is_count(value) and int(value) > 0


BYZANTINE = Parameter("byzantine", _is_count, f"an integer from 0 to {MAX_UPDATES - 1}", default=0)
"""The number of arbitrary (faulty or malicious) updates to tolerate."""


def scores(distances: Sequence[float], sources: int, byzantine: int) -> list[float]:
    """Score each update by the squared distances to its nearest neighbors.

    The distances are summed exactly and rounded once.
    """
    others: list[list[float]] = [[] for _ in range(sources)]
    for (i, j), distance in zip(pairs(sources), distances, strict=True):
        others[i].append(distance)
        others[j].append(distance)
    nearest = max(1, sources - byzantine - 2)
    return [math.fsum(sorted(row)[:nearest]) for row in others]


def lowest(values: Sequence[float], count: int) -> tuple[int, ...]:
    """Return the indices of the ``count`` lowest values, ascending. Ties go to the lower index."""
    return tuple(sorted(sorted(range(len(values)), key=lambda i: (values[i], i))[:count]))


class _ByScore(AggregationMethod):
    """Selects the updates with the lowest scores."""

    chooses = True
    most_updates = MAX_UPDATES

    def scores(
        self, distances: Sequence[float], sources: int, parameters: Mapping[str, Value]
    ) -> list[float]:
        return scores(distances, sources, int(parameters["byzantine"]))

    def choose(
        self, distances: Sequence[float], sources: int, parameters: Mapping[str, Value]
    ) -> tuple[int, ...]:
        found = self.scores(distances, sources, parameters)
        return lowest(found, self._kept(sources, parameters))

    @abstractmethod
    def _kept(self, sources: int, parameters: Mapping[str, Value]) -> int:
        """Return the number of updates to select."""


class MultiKrum(_ByScore, WeightedMean):
    """The weighted mean of the ``keep`` updates with the lowest scores."""

    name = "MultiKrum"
    parameters: ClassVar[tuple[Parameter, ...]] = (
        BYZANTINE,
        Parameter("keep", _is_positive_count, f"an integer from 1 to {MAX_UPDATES - 1}", default=1),
    )

    def floors(self, parameters: Mapping[str, Value]) -> tuple[Floor, ...]:
        found = (Floor(2 * int(parameters["byzantine"]) + 3, "2 * byzantine + 3"),)
        return (*found, Floor(int(parameters["keep"]), "keep")) if "keep" in parameters else found

    def most_combined(self, parameters: Mapping[str, Value]) -> int | None:
        return int(parameters["keep"]) if "keep" in parameters else 1

    def _kept(self, sources: int, parameters: Mapping[str, Value]) -> int:
        return int(parameters["keep"])


class Krum(MultiKrum):
    """The one update with the lowest score."""

    name = "Krum"
    parameters = (BYZANTINE,)

    def _kept(self, sources: int, parameters: Mapping[str, Value]) -> int:
        return 1


class Bulyan(_ByScore, SortingMethod):
    """An unweighted mean around the median of the ``n - 2 * byzantine`` lowest-scoring updates.

    For each element, the ``2 * byzantine`` values farthest from the median are dropped.
    """

    name = "Bulyan"
    parameters = (BYZANTINE,)

    def memory(self, sources: int) -> Memory:
        return Memory(accumulator=0, scratch=super().memory(sources).scratch + WINDOW_BYTES)

    def fold(
        self,
        weights: Sequence[int],
        parameters: Mapping[str, Value],
        memory: FoldMemory,
        findings: Findings,
    ) -> GatherFold:
        from gradsharding_reducer.methods.folds.around_median import AroundMedianFold  # loads numpy

        left_out = 2 * int(parameters["byzantine"])
        return AroundMedianFold(len(weights), left_out, memory, findings)

    def floors(self, parameters: Mapping[str, Value]) -> tuple[Floor, ...]:
        return (Floor(4 * int(parameters["byzantine"]) + 3, "4 * byzantine + 3"),)

    def _kept(self, sources: int, parameters: Mapping[str, Value]) -> int:
        return sources - 2 * int(parameters["byzantine"])

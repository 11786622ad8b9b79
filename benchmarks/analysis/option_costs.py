"""Summarize the runs of ``option_costs``, which are named SPLIT-METHOD-VARIANT-SEED."""

from __future__ import annotations

from statistics import mean, stdev
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

TOLERATED_POINTS = 2


class Cell(NamedTuple):
    """The accuracy in percent, and its change from the plain run with the same seed.

    Both are means over the seeds, and each spread is a sample standard deviation.
    """

    accuracy: float
    spread: float
    change: float
    change_spread: float

    @property
    def is_worse(self) -> bool:
        """Whether the loss exceeds both the tolerance and its own spread."""
        return -self.change > max(TOLERATED_POINTS, self.change_spread)


def cell(
    results: Mapping[str, Any],
    split: str,
    method: str,
    variant: str,
    after_round: int | None = None,
) -> Cell:
    """Summarize a cell that has at least two seeds, by default after the last round."""
    index = -1 if after_round is None else after_round - 1
    own = _accuracy_by_seed(results, f"{split}-{method}-{variant}-", index)
    plain = _accuracy_by_seed(results, f"{split}-{method}-plain-", index)
    changes = [own[seed] - plain[seed] for seed in own]
    return Cell(mean(own.values()), stdev(own.values()), mean(changes), stdev(changes))


def _accuracy_by_seed(results: Mapping[str, Any], prefix: str, index: int) -> dict[str, float]:
    return {
        name.removeprefix(prefix): 100 * result["accuracy"][index]
        for name, result in results.items()
        if name.startswith(prefix)
    }

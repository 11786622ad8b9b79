"""The coordinate-wise median, defined bit for bit.

For each element, the values of all sources are sorted, with -0.0 before 0.0. For an odd count, the
middle value is copied bit for bit. For an even count, the two middle values are widened to float64,
added, halved and rounded once to the dtype, to nearest even. If their sum exceeds float64, they are
halved first, so nothing overflows. The result is independent of source order and partitioning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from gradsharding_reducer.kernels.sorted_mean import Window
from gradsharding_reducer.methods.folds import selection
from gradsharding_reducer.methods.folds.gather import GatherFold, Target

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from gradsharding_reducer.elements import Elements


class MedianFold(GatherFold):
    """Selects the one or two middle values of each element."""

    @property
    def _averaged(self) -> Window:
        return Window(len(selection.middle(self._sources)))

    def _combine(self, kind: Elements, rows: list[NDArray[Any]], out: Target, offset: int) -> None:
        middle = selection.middle(self._sources)
        found = [bits.view(kind.numpy) for bits in selection.select(kind, rows, middle, self._rows)]
        if len(found) == 1 and out.kind is kind:
            np.copyto(out.values, found[0])
            return
        low, high = values = self._wide[:, : len(out.values)]
        if len(found) == 1:
            kind.widen(found[0], low, self._scratch)
            out.kind.narrow(low, out.values, self._scratch)
            return
        for value, wide in zip(found, values, strict=True):
            kind.widen(value, wide, self._scratch)
        mean = np.add(low, high, out=self._scratch.wide[: len(low)])
        np.multiply(mean, 0.5, out=mean)
        beyond = self._scratch.flags[: len(mean)]
        if kind.width == 8 and np.isinf(mean, out=beyond).any():
            # Halving first is exact for values this large, but not for the smallest ones, so it
            # applies only where the sum overflowed. A shared infinity stays infinite.
            np.multiply(values, 0.5, out=values)
            np.add(low, high, out=mean, where=beyond)
        np.copyto(low, mean)  # ``narrow`` works in the scratch memory
        out.kind.narrow(low, out.values, self._scratch)

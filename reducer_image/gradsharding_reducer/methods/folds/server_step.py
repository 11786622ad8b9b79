"""The server optimizer step, which defines the new model and state bit for bit.

Everything between the first widening and the last rounding is float64, one numpy operation at a
time: the change (the mean minus the base, or the mean itself if the updates are differences), the
new state vectors, the step, and the base plus the step. Each output is rounded once, so the step
uses the unrounded state vectors.

With clipping, the change is ``mean - base + rest * base``, with ``mean`` and ``rest`` as defined in
``clipped_mean.py``. Integers and booleans are combined without a step. An infinity that all updates
share is preserved, and its change counts as zero. The same applies to an infinity in the base if
the updates are differences.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

import numpy as np

from gradsharding_reducer import elements
from gradsharding_reducer.findings import FaultKind
from gradsharding_reducer.methods.base import STATE_DTYPE
from gradsharding_reducer.methods.folds.clipped_mean import share_of_base
from gradsharding_reducer.methods.folds.mean import MeanFold
from gradsharding_reducer.tiles import SCRATCH_BYTES, STEP_ELEMENTS, TILE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from gradsharding_reducer.elements import Bytes, Doubles, Flags
    from gradsharding_reducer.findings import Findings
    from gradsharding_reducer.methods.base import FoldMemory, Segment
    from gradsharding_reducer.methods.folds.mean import Piece
    from gradsharding_reducer.shared_infinity import Infinities


class Optimizer(ABC):
    """A stateless rule that turns a change into a step."""

    @abstractmethod
    def step(self, change: Doubles, vectors: Sequence[Doubles], spare: Doubles) -> None:
        """Update ``vectors`` in place and replace ``change`` with the step to add to the base.

        ``spare`` is scratch memory of the same length.
        """


class Identity(Optimizer):
    """The step is the change itself."""

    def step(self, change: Doubles, vectors: Sequence[Doubles], spare: Doubles) -> None:
        """Leave ``change`` as it is."""


class Momentum(Optimizer):
    """``v = m*v + change``, and the step ``rate * v``; with Nesterov ``rate * (change + m*v)``."""

    def __init__(self, rate: float, momentum: float, nesterov: bool) -> None:
        self._rate, self._momentum, self._nesterov = rate, momentum, nesterov

    def step(self, change: Doubles, vectors: Sequence[Doubles], spare: Doubles) -> None:
        (velocity,) = vectors
        np.multiply(velocity, self._momentum, out=velocity)
        np.add(velocity, change, out=velocity)
        if self._nesterov:
            np.multiply(velocity, self._momentum, out=spare)
            np.add(change, spare, out=change)
            np.multiply(change, self._rate, out=change)
        else:
            np.multiply(velocity, self._rate, out=change)


class Adaptive(Optimizer):
    """Algorithm 2 of Reddi et al. (2021), without bias correction.

    ``m = beta1*m + (1-beta1)*change``, the subclass updates ``v``, and the step is
    ``rate * m / (sqrt(v) + tau)``.
    """

    def __init__(self, rate: float, beta1: float, beta2: float, tau: float) -> None:
        self._rate, self._beta1, self._beta2, self._tau = rate, beta1, beta2, tau

    def step(self, change: Doubles, vectors: Sequence[Doubles], spare: Doubles) -> None:
        momentum, variance = vectors
        np.multiply(momentum, self._beta1, out=momentum)
        np.multiply(change, 1.0 - self._beta1, out=spare)
        np.add(momentum, spare, out=momentum)
        np.multiply(change, change, out=change)
        self._second_moment(change, variance, spare)
        np.sqrt(variance, out=spare)
        np.add(spare, self._tau, out=spare)
        np.multiply(momentum, self._rate, out=change)
        np.divide(change, spare, out=change)

    @abstractmethod
    def _second_moment(self, square: Doubles, variance: Doubles, spare: Doubles) -> None:
        """Update ``variance`` in place. May overwrite ``square``, the squared change."""


class Adagrad(Adaptive):
    """``v = v + change^2``."""

    def _second_moment(self, square: Doubles, variance: Doubles, spare: Doubles) -> None:
        np.add(variance, square, out=variance)


class Adam(Adaptive):
    """``v = beta2*v + (1-beta2)*change^2``."""

    def _second_moment(self, square: Doubles, variance: Doubles, spare: Doubles) -> None:
        np.multiply(variance, self._beta2, out=variance)
        np.multiply(square, 1.0 - self._beta2, out=square)
        np.add(variance, square, out=variance)


class Yogi(Adaptive):
    """``v = v - (1-beta2) * change^2 * sign(v - change^2)``."""

    def _second_moment(self, square: Doubles, variance: Doubles, spare: Doubles) -> None:
        np.subtract(variance, square, out=spare)
        np.sign(spare, out=spare)
        np.multiply(square, 1.0 - self._beta2, out=square)
        np.multiply(square, spare, out=square)
        np.subtract(variance, square, out=variance)


class ServerStepFold(MeanFold):
    """Computes the weighted mean, then an optimizer step from the base toward it."""

    def __init__(
        self,
        weights: Sequence[int],
        optimizer: Optimizer,
        vectors: int,
        memory: FoldMemory,
        findings: Findings,
        tile: int = TILE,
        factors: Sequence[float] | None = None,
    ) -> None:
        """``tile`` is the number of elements averaged at once, at most TILE.

        ``factors`` scale the floats of each update, toward the base if updates are whole models.
        """
        super().__init__(weights, memory, findings, tile, factors)
        self._rest = share_of_base(weights, factors)
        self._optimizer, self._deltas = optimizer, False
        rows = memory.scratch[SCRATCH_BYTES:].view(np.float64).reshape(-1, STEP_ELEMENTS)
        self._start, self._spare, *self._wide = rows[: 2 + vectors]
        self._state = elements.of(STATE_DTYPE)
        self._base: Bytes = memory.scratch[:0]
        self._old: Sequence[Bytes] = ()
        self._new: Sequence[Bytes] = ()
        self._stateless_before: dict[int, int] = {}
        """For each piece's first accumulator index, the number of stateless elements before it."""

    def begin(self, start: int, segments: Sequence[Segment]) -> None:
        super().begin(start, segments)
        self._stateless_before.clear()
        stateless = 0
        for dtype, _, element, count in segments:
            self._stateless_before[element] = stateless
            stateless += 0 if elements.of(dtype).dtype.is_float else count

    def before(
        self, deltas: bool, base: Bytes, vectors: Sequence[Bytes], results: Sequence[Bytes]
    ) -> None:
        self._deltas, self._base, self._old, self._new = deltas, base, vectors, results

    def _rounds_mean(self) -> bool:
        return False

    def _round(
        self,
        piece: Piece,
        start: int,
        mean: Doubles,
        y: NDArray[Any],
        infinities: Infinities | None,
    ) -> None:
        if not piece.kind.dtype.is_float:
            super()._round(piece, start, mean, y, infinities)
            return
        shared = infinities.plus | infinities.minus if infinities is not None else None
        for at in range(0, len(y), STEP_ELEMENTS):
            tile = slice(at, at + STEP_ELEMENTS)
            frozen = shared[tile] if shared is not None else None
            self._step(piece, start + at, mean[tile], y[tile], frozen)

    def _step(
        self, piece: Piece, start: int, mean: Doubles, y: NDArray[Any], frozen: Flags | None
    ) -> None:
        """Step one tile. ``frozen`` marks shared infinities, which the caller writes later."""
        kind, count = piece.kind, len(y)
        at = piece.offset + start * kind.width
        own = self._base[piece.where].view(kind.numpy)[start : start + count]
        base = self._start[:count]
        kind.widen(own, base, self._scratch)
        kept = None
        if kind.first_bad(own, self._scratch) is not None:
            self._check_base(base, frozen, at, kind.width)
            kept = ~np.isfinite(base)
            frozen = kept if frozen is None else frozen | kept
        overflowed = self._find_overflow(kind, mean, at)
        if overflowed is not None:
            frozen = overflowed if frozen is None else frozen | overflowed
        if not self._deltas:
            np.subtract(mean, base, out=mean)
            if self._rest:
                spare = self._spare[:count]
                np.multiply(base, self._rest, out=spare)
                np.add(mean, spare, out=mean)
        if frozen is not None:
            mean[frozen] = base[frozen] = 0.0
        first = piece.element + start - self._stateless_before[piece.element]
        vectors = self._widened(first, count, at, kind.width)
        self._optimizer.step(mean, vectors, self._spare[:count])
        np.add(base, mean, out=base)
        for vector, out in zip(vectors, self._new, strict=True):
            new = out.view(self._state.numpy)[first : first + count]
            self._state.narrow(vector, new, self._scratch)
            self._report_fault(
                FaultKind.DIVERGED, self._state.first_bad(new, self._scratch), at, kind.width
            )
        kind.narrow(base, y, self._scratch)
        self._report_fault(FaultKind.DIVERGED, kind.first_bad(y, self._scratch), at, kind.width)
        if kept is not None:
            y[kept] = own[kept]

    def _find_overflow(self, kind: elements.Elements, mean: Doubles, at: int) -> Flags | None:
        """Report and return where the weighted sum itself overflowed. Only F64 inputs can."""
        if kind.width < 8:
            return None
        first = kind.first_bad(mean, self._scratch)
        self._report_fault(FaultKind.OVERFLOW, first, at, kind.width)
        return None if first is None else ~np.isfinite(mean)

    def _check_base(self, base: Doubles, frozen: Flags | None, at: int, width: int) -> None:
        """Report a non-finite base value as a fault.

        Exempt are elements where all updates share an infinity and, if the updates are
        differences, infinities in the base, which are preserved.
        """
        faulty = np.isnan(base) if self._deltas else ~np.isfinite(base)
        if frozen is not None:
            faulty &= ~frozen
        self._report_fault(FaultKind.BASE_NOT_FINITE, elements.first(faulty), at, width)

    def _widened(self, first: int, count: int, at: int, width: int) -> list[Doubles]:
        """Widen the previous state vectors, or return zeros if there are none."""
        vectors = [row[:count] for row in self._wide]
        if not self._old:
            for vector in vectors:
                vector.fill(0.0)
        for vector, old in zip(vectors, self._old, strict=False):
            values = old.view(self._state.numpy)[first : first + count]
            bad = self._state.first_bad(values, self._scratch)
            np.copyto(vector, values)
            if bad is not None:
                self._report_fault(FaultKind.STATE_NOT_FINITE, bad, at, width)
                vector[~np.isfinite(vector)] = 0.0  # avoid a follow-on Diverged fault
        return vectors

    def _report_fault(self, kind: FaultKind, element: int | None, at: int, width: int) -> None:
        if element is not None:
            self._findings.add_fault(kind, at + element * width)

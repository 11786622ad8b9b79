"""Combine the reference implementations into the expected outputs of one round."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from gradsharding.verification import reference, stepping
from gradsharding.verification.reference import widen
from gradsharding.verification.values import Decoded, Values
from gradsharding_reducer.task import DTYPES, STATE_DTYPE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from numpy.typing import NDArray

    from gradsharding.verification.patch import Patch
    from gradsharding_reducer.methods.base import AggregationMethod
    from gradsharding_reducer.task import Run


class Block(NamedTuple):
    """One block of each output."""

    model: bytes
    state: Sequence[bytes] = ()
    """The state vectors, or none if all are +0."""
    patch: bytes | None = None
    """The patch, or None if it equals the model."""


@dataclass(frozen=True, slots=True)
class Expected:
    """The settings of a round that determine its outputs.

    Attributes:
        method: The round's method.
        parameters: Its parameters.
        weights: The participants' weights.
        deltas: Whether the round has a base to which it adds the updates.
        factors: The clipping factors, or None without clipping.
        noise: The noise on the mean, if any.
        patch: The round's patch, if any.
    """

    method: AggregationMethod
    parameters: Mapping[str, Any]
    weights: Sequence[int]
    deltas: bool
    factors: Sequence[float] | None
    noise: reference.Noise | None
    patch: Patch | None

    def combined(self, block: Run, clients: Iterable[Values], before: Sequence[bytes]) -> Block:
        """Compute a block of weights. ``before`` has the base and the previous state, if any."""
        dtype, base = block.dtype, before[0] if before else None
        if not reference.is_float(dtype):
            return Block(self._aggregate(dtype, clients))
        noise = None
        if self.noise is not None:
            noise = self.noise(block.start, dtype, (block.end - block.start) // DTYPES[dtype])
        if base is None or not (self.deltas or self.method.needs_base):
            return Block(self._aggregate(dtype, clients, base, noise))
        state = [widen(STATE_DTYPE, body) for body in before[1:]]
        state += [np.zeros(1)] * (len(self.method.vectors) + 1 - len(state))
        if self.method.needs_base and self.patch is None:
            model, vectors = reference.server_step(
                dtype, clients, self.weights, base, state, self.deltas, self._optimizer,
                self.factors, noise,
            )  # fmt: skip
            return Block(model, vectors)
        start, aggregate = widen(dtype, base), self._unrounded(dtype, clients, noise)
        if self.patch is None:
            return Block(stepping.added(dtype, start, aggregate))
        step, vectors = stepping.change_of(start, aggregate), []
        if self.method.needs_base:
            with np.errstate(all="ignore"):
                step, new = self._optimizer(step, state)
                vectors = [reference.narrow(STATE_DTYPE, vector) for vector in new]
        done = stepping.patched(
            dtype, self.patch.encoding(block), start, aggregate, step, state[-1]
        )
        return Block(done.model, [*vectors, done.residual], done.patch)

    def statistic(self, block: Run, clients: Iterable[Values], before: Sequence[bytes]) -> Block:
        """Compute a block of statistics, which bypass a server optimizer and the residual."""
        if not self.method.needs_base and self.patch is None:
            return self.combined(block, clients, before)
        if not self.deltas:
            return Block(self._aggregate(block.dtype, clients, before[0]))
        aggregate = self._unrounded(block.dtype, clients)
        return Block(stepping.added(block.dtype, widen(block.dtype, before[0]), aggregate))

    @property
    def _optimizer(self) -> reference.Optimizer:
        return partial(reference.OPTIMIZERS[self.method.name], **self.parameters)

    def _aggregate(
        self,
        dtype: str,
        clients: Iterable[Values],
        base: bytes | None = None,
        noise: NDArray[np.float64] | None = None,
    ) -> bytes:
        """Apply the method, or take the mean that a server optimizer starts from."""
        if self.factors is not None:
            return reference.clipped_mean(dtype, clients, self.weights, self.factors, base, noise)
        if self.method.needs_base:
            return reference.weighted_mean(dtype, clients, self.weights)
        return reference.METHODS[self.method.name](dtype, clients, self.weights, **self.parameters)

    def _unrounded(
        self, dtype: str, clients: Iterable[Values], noise: NDArray[np.float64] | None = None
    ) -> NDArray[np.float64]:
        wide = (Decoded(widen(dtype, one)) for one in clients)
        return widen("F64", self._aggregate("F64", wide, None, noise))

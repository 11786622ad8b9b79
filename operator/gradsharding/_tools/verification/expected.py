"""Combine the reference implementations into the expected outputs of one round.

A step is the optimizer's, or else the unrounded aggregate of the deltas. All arithmetic is float64.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from gradsharding._tools.verification import quantized, reference
from gradsharding._tools.verification.reference import narrow, widen
from gradsharding._tools.verification.values import Decoded, Values
from gradsharding_reducer.task import DTYPES, STATE_DTYPE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from numpy.typing import NDArray

    from gradsharding._tools.verification.custom import CustomStep
    from gradsharding._tools.verification.patch import Patch
    from gradsharding_reducer.methods.base import AggregationMethod
    from gradsharding_reducer.task import Run

    Doubles = NDArray[np.float64]


class Block(NamedTuple):
    """One block of each output."""

    model: bytes
    state: Sequence[bytes] = ()
    """The state vectors, or none if all are +0. A round need not store the residual, the last."""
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
        factors: The clipping factors times the discounts, or None without either.
        noise: The noise on the mean, if any.
        patch: The round's patch, if any.
        custom: The user's function, if that is the method.
    """

    method: AggregationMethod
    parameters: Mapping[str, Any]
    weights: Sequence[int]
    deltas: bool
    factors: Sequence[float] | None
    noise: reference.Noise | None
    patch: Patch | None
    custom: CustomStep | None = None

    def combined(self, block: Run, clients: Iterable[Values], before: Sequence[bytes]) -> Block:
        """Compute a block of weights. ``before`` has the base and the previous state, if any."""
        dtype = block.dtype
        base = before[0] if before else None
        if not reference.is_float(dtype):
            return Block(self._aggregate(dtype, clients))
        noise = None
        if self.noise is not None:
            noise = self.noise(block.start, dtype, (block.end - block.start) // DTYPES[dtype])
        if base is None or not (self.deltas or self.method.needs_base):
            return Block(self._aggregate(dtype, clients, base, noise))
        state = [widen(STATE_DTYPE, body) for body in before[1:]]
        state += [np.zeros(1)] * (len(self.method.vectors) + 1 - len(state))
        if self.custom is not None:
            return self._stepped(self.custom, block, clients, widen(dtype, base), state)
        if self.method.needs_base and self.patch is None:
            model, vectors = reference.server_step(
                dtype, clients, self.weights, base, state, self.deltas, self._optimizer,
                self.factors, noise,
            )  # fmt: skip
            return Block(model, vectors)
        start = widen(dtype, base)
        aggregate = self._unrounded(dtype, clients, noise)
        if self.patch is None:
            return Block(_added(dtype, start, aggregate))
        step = np.where(np.isinf(aggregate) | np.isinf(start), 0.0, aggregate)
        vectors = []
        if self.method.needs_base:
            with np.errstate(all="ignore"):
                step, new = self._optimizer(step, state)
                vectors = [narrow(STATE_DTYPE, vector) for vector in new]
        done = _patched(dtype, self.patch.encoding(block), start, aggregate, step, state[-1])
        return done._replace(state=[*vectors, *done.state])

    def statistic(self, block: Run, clients: Iterable[Values], before: Sequence[bytes]) -> Block:
        """Compute a block of statistics, which bypass a server optimizer and the residual."""
        if not self.method.needs_base and self.patch is None:
            return self.combined(block, clients, before)
        if not self.deltas:
            return Block(self._aggregate(block.dtype, clients, before[0]))
        aggregate = self._unrounded(block.dtype, clients)
        return Block(_added(block.dtype, widen(block.dtype, before[0]), aggregate))

    def absolute(self, block: Run, clients: Iterable[Values]) -> Block:
        """Compute a block of a secure round's statistics, which are values and not deltas."""
        return Block(self._aggregate(block.dtype, clients))

    def of_fresh(
        self,
        block: Run,
        clients: Iterable[Values],
        before: Sequence[bytes],
        is_fresh: Sequence[bool],
    ) -> Block:
        """Compute statistics or integers as if the stale updates were absent, or keep the base's."""
        if not any(is_fresh):
            deque(clients, maxlen=0)  # skip them
            return Block(before[0])
        fresh = replace(
            self,
            weights=list(compress(self.weights, is_fresh)),
            factors=self.factors and list(compress(self.factors, is_fresh)),
        )
        compute = fresh.statistic if reference.is_float(block.dtype) else fresh.combined
        return compute(block, compress(clients, is_fresh), before)

    def _stepped(
        self,
        custom: CustomStep,
        block: Run,
        clients: Iterable[Values],
        base: Doubles,
        state: Sequence[Doubles],
    ) -> Block:
        """Apply a user's function. The last row of ``state`` is the residual."""
        dtype = block.dtype
        updates = np.stack([widen(dtype, values) for values in clients])
        # Where an infinity is preserved, the function gets zeros and its results are ignored.
        shared = np.where(np.isinf(updates[0]), updates[0], 0.0)
        is_infinite = np.isinf(shared) | np.isinf(base)
        start = np.where(is_infinite, 0.0, base)
        updates[:, is_infinite] = 0.0
        with np.errstate(all="ignore"):
            results = custom(updates if self.deltas else updates - start, start, state[:-1])
            step, *new = np.where(is_infinite, 0.0, results)
            vectors = [narrow(STATE_DTYPE, vector) for vector in new]
        if self.patch is None:
            return Block(_added(dtype, base, np.where(is_infinite, shared, step)), vectors)
        done = _patched(dtype, self.patch.encoding(block), base, shared, step, state[-1])
        return done._replace(state=[*vectors, *done.state])

    @property
    def _optimizer(self) -> reference.Optimizer:
        return partial(reference.OPTIMIZERS[self.method.name], **self.parameters)

    def _aggregate(
        self,
        dtype: str,
        clients: Iterable[Values],
        base: bytes | None = None,
        noise: Doubles | None = None,
    ) -> bytes:
        """Apply the method, or take the mean that a server optimizer starts from."""
        if self.factors is not None:
            return reference.clipped_mean(dtype, clients, self.weights, self.factors, base, noise)
        if self.method.needs_base:
            return reference.weighted_mean(dtype, clients, self.weights)
        return reference.METHODS[self.method.name](dtype, clients, self.weights, **self.parameters)

    def _unrounded(
        self, dtype: str, clients: Iterable[Values], noise: Doubles | None = None
    ) -> Doubles:
        wide = (Decoded(widen(dtype, values)) for values in clients)
        return widen("F64", self._aggregate("F64", wide, None, noise))


def _added(dtype: str, base: Doubles, aggregate: Doubles) -> bytes:
    """Round base plus aggregate once. An infinity that all updates share overrides the base."""
    with np.errstate(all="ignore"):
        return narrow(dtype, np.where(np.isinf(aggregate), aggregate, base + aggregate))


def _patched(
    dtype: str,
    encoding: str | None,
    base: Doubles,
    aggregate: Doubles,
    step: Doubles,
    residual: Doubles,
) -> Block:
    """Add a step and the previous residual to the base, quantizing them if there is an encoding.

    A quantized model is computed from the patch's bytes, as a client computes it. So if both outputs
    match this reference, base plus patch is the model. An infinite base always stays.
    """
    with np.errstate(all="ignore"):
        is_infinite = np.isinf(aggregate) | np.isinf(base)
        wanted = np.where(is_infinite, 0.0, step + residual)
        if encoding is None:
            sent = np.where(np.isinf(base), base, aggregate)
            model = patch = narrow(dtype, np.where(is_infinite, sent, base + wanted))
        else:
            feedback = residual / 4 if encoding == "int1" else residual
            patch = quantized.encode(encoding, np.where(is_infinite, 0.0, step + feedback))
            model = narrow(dtype, base + quantized.decode(encoding, patch)[: len(base)])
        left = np.where(is_infinite, 0.0, wanted - (widen(dtype, model) - base))
        return Block(model, [narrow("F32", left)], patch)

"""Made-up rounds, on which ``slips.py`` observes a user's function."""

import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Self

import numpy as np
from numpy.typing import NDArray

from gradsharding_reducer.custom.calling import Caller, Columns
from gradsharding_reducer.custom.declaration import CustomFunction, MethodError, Sites
from gradsharding_reducer.custom.loading import Function

Doubles = NDArray[np.float64]
Indices = NDArray[np.intp]

COLUMNS = 256
_METRICS = 61


@dataclass(frozen=True, slots=True)
class MadeUpRound:
    """The arguments of a call. ``deltas`` is a part of the ``updates``, which determine ``gram``."""

    number: int
    names: tuple[str, ...]
    weights: Indices
    metrics: Doubles
    updates: Doubles
    deltas: Doubles
    base: Doubles
    state: Doubles

    @classmethod
    def of(cls, sites: int, number: int) -> Self:
        """Return a round whose sites roughly agree, so that a robust function accepts them all."""
        random = np.random.default_rng(0)
        shared = random.normal(0, 1e-3, COLUMNS)
        updates = shared + random.normal(0, 1e-3, (sites, COLUMNS))
        return cls(
            number=number,
            names=tuple(f"site-{index}" for index in range(sites)),
            weights=100 + 10 * random.permutation(sites),
            metrics=random.uniform(0.5, 0.9, (sites, _METRICS)),
            updates=updates,
            deltas=updates,
            base=random.normal(0, 1e-2, COLUMNS),
            state=random.uniform(1e-4, 1e-3, (2, COLUMNS)),  # it may be a variance
        )

    def with_rows(self, rows: Indices) -> Self:
        """Reorder or repeat the sites, with all that belongs to each."""
        return replace(
            self,
            names=tuple(self.names[row] for row in rows),
            weights=self.weights[rows],
            metrics=self.metrics[rows],
            updates=self.updates[rows],
            deltas=self.deltas[rows],
        )

    def with_columns(self, columns: Indices) -> Self:
        """Return another part of the same model."""
        deltas, base, state = Columns(self.deltas, self.base, self.state).select(columns)
        return replace(self, deltas=deltas, base=base, state=state)

    def scaled(self, factor: float, row: int | None = None) -> Self:
        """Multiply the update and the metrics of one site, or of all. Metrics keep their sign."""
        factors = np.ones((len(self.names), 1))
        factors[slice(None) if row is None else row] = factor
        return replace(
            self,
            metrics=self.metrics * np.abs(factors),
            updates=self.updates * factors,
            deltas=self.deltas * factors,
        )

    def results(self, declared: CustomFunction, function: Function) -> Doubles:
        """Return a row of steps and the two of the new state: all NaN if the function fails."""
        first, second = np.triu_indices(len(self.names), 1)
        differences = self.updates[first] - self.updates[second]
        sites = Sites(
            self.names,
            squared_norms=tuple(np.square(self.updates).sum(axis=1)),
            distances=tuple(np.square(differences).sum(axis=1)),
        )
        declared = replace(declared, round=self.number)
        caller = Caller(declared, function, self.weights.tolist(), sites, _AnyMetrics(self.metrics))
        caller.width = len(self.base)
        try:
            return caller(Columns(self.deltas.copy(), self.base.copy(), self.state.copy()))
        except MethodError:
            return np.full((3, caller.width), np.nan)


class _AnyMetrics(Mapping[str, Doubles]):
    """Has values for any name. They differ, because a function may subtract two metrics."""

    def __init__(self, values: Doubles) -> None:
        self._values = values

    def __getitem__(self, name: str) -> Doubles:
        return self._values[:, zlib.crc32(name.encode()) % _METRICS].copy()

    def __iter__(self) -> Iterator[str]:
        return iter(["loss"])

    def __len__(self) -> int:
        return 1

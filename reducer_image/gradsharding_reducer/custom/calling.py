"""Call a user's function on some columns of a model, with the arguments that it names.

Every call of a round has the same width, because ``@`` rounds differently at other widths, which
would make the result depend on the sharding. Fewer columns are padded with copies of the last one:
zeros could make the function fail where real data does not.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from gradsharding_reducer.custom.declaration import CustomFunction, MethodError, Sites
from gradsharding_reducer.custom.loading import Function, describe_exception
from gradsharding_reducer.tiles import call_elements

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from gradsharding_reducer.elements import Doubles


class Columns(NamedTuple):
    """The arguments that have one column per element. ``state`` has two rows, or none."""

    deltas: Doubles
    base: Doubles
    state: Doubles

    def select(self, indices: NDArray[np.intp]) -> Columns:
        """Copy the columns with these indices."""
        return Columns(*(np.take(values, indices, axis=-1) for values in self))


class MissingMetric(KeyError):
    """A site did not report a metric."""

    def __str__(self) -> str:
        return str(self.args[0])  # KeyError would quote the message


class Metrics(Mapping[str, "Doubles"]):
    """The metrics that every site reported, each as a new array."""

    def __init__(self, sites: Sites) -> None:
        self._sites = sites
        reported = {name for values in sites.metrics for name in values}
        self._arrays = {
            name: np.array([values[name] for values in sites.metrics], np.float64)
            for name in sorted(reported)
            if all(name in values for values in sites.metrics)
        }

    def __getitem__(self, name: str) -> Doubles:
        if name in self._arrays:
            return self._arrays[name].copy()
        reports = zip(self._sites.names, self._sites.metrics, strict=True)
        lacking = [site for site, values in reports if name not in values]
        raise MissingMetric(
            f"{len(lacking)} of {len(self._sites.names)} sites reported no metric {name!r:.80}, "
            f"such as {lacking[0]!r:.80}. All reported: {', '.join(self) or 'nothing'}"
        )

    def __iter__(self) -> Iterator[str]:
        return iter(self._arrays)

    def __len__(self) -> int:
        return len(self._arrays)


class Caller:
    """A loaded function, with the arguments that are the same for all columns of a round."""

    def __init__(
        self,
        declared: CustomFunction,
        function: Function,
        weights: Sequence[int],
        sites: Sites,
        metrics: Mapping[str, Doubles] | None = None,
    ) -> None:
        """``metrics`` replaces those of the ``sites``."""
        self.declared = declared
        self.sites = len(weights)
        self.width = call_elements(len(weights))
        self.state_rows = 2 if "state" in declared.needs else 0
        self._function = function
        total = sum(weights)
        self._shares = np.array([weight / total for weight in weights])
        self._names = sites.names
        self._metrics = Metrics(sites) if metrics is None else metrics
        self._gram = _gram(sites)

    def __call__(self, columns: Columns) -> Doubles:
        """Return a row of steps, followed by the rows of the new state. Raises MethodError.

        ``columns`` has from 1 to ``width`` contiguous columns, which the function may overwrite.
        """
        count = len(columns.base)
        if count < self.width:
            columns = columns.select(np.minimum(np.arange(self.width), count - 1))
        try:
            with np.errstate(all="ignore"):
                returned = self._function(columns.deltas, **self._arguments(columns))
        except (Exception, SystemExit) as error:  # noqa: BLE001 - the user's code may raise anything
            cause = describe_exception(error, self.declared.file)
            raise MethodError(f"{self.declared} {cause}") from None
        return np.vstack((self._steps(returned), columns.state), dtype=np.float64)[:, :count]

    def _arguments(self, columns: Columns) -> dict[str, Any]:
        """Copy what all calls share, so that ``shares /= 2`` cannot affect the next one."""
        offered = {
            "shares": self._shares.copy(),
            "sites": list(self._names),
            "metrics": self._metrics,
            "base": columns.base,
            "round": self.declared.round,
            "state": columns.state,
            "gram": self._gram.copy(),
        }
        return {name: offered[name] for name in self.declared.needs}

    def _steps(self, returned: object) -> NDArray[Any]:
        if not isinstance(returned, np.ndarray):
            found = "None" if returned is None else f"a value of type {type(returned).__name__}"
        elif returned.shape != (self.width,):
            found = f"an array of shape {returned.shape}"
        elif returned.dtype.kind not in "fiu":
            found = f"an array of {returned.dtype}"
        elif np.any(getattr(returned, "mask", False)):  # importing numpy.ma would cost memory
            found = "an array with masked elements, whose values are arbitrary: call .filled(0)"
        else:
            return np.asarray(returned)
        raise MethodError(
            f"{self.declared} returned {found}. For deltas of shape {(self.sites, self.width)}, it "
            f"must return an array of {self.width} real numbers: one step per column"
        )


def _gram(sites: Sites) -> Doubles:
    """Derive the inner products from ``|a - b|^2 = |a|^2 + |b|^2 - 2 a.b``."""
    norms = np.array(sites.squared_norms, np.float64)
    upper = np.zeros((len(norms), len(norms)))
    upper[np.triu_indices(len(norms), 1)] = sites.distances
    gram: Doubles = (np.add.outer(norms, norms) - (upper + upper.T)) / 2
    return gram

"""Detect a function whose result would depend on the sharding: a check for mistakes, not a proof.

A column's step must follow from that column alone. Both checks change the other columns and compare
exactly. Real data can stay below a threshold, such as a clipping norm, so one uses made-up data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from gradsharding_reducer.custom.calling import Caller, Columns
from gradsharding_reducer.custom.declaration import CustomFunction, MethodError, Sites
from gradsharding_reducer.custom.loading import load
from gradsharding_reducer.custom.printing import capturing

if TYPE_CHECKING:
    from pathlib import Path

    from gradsharding_reducer.elements import Doubles

_REPEATED_COLUMNS = 64
_SPIKE = 1e12
_MADE_UP_SITES = 7
_ROUNDING = 1e-5
"""Differences below this share of the largest result may come from float32's rounding."""


class MixesColumns(MethodError):
    """The function's result for a column depends on more than that column."""


def call_and_repeat(caller: Caller, columns: Columns) -> Doubles:
    """Call the function, and again on its first columns in reverse order. Raises MethodError."""
    reverse = np.arange(min(_REPEATED_COLUMNS, len(columns.base)))[::-1]
    repeated = columns.select(reverse)  # before the function can overwrite them
    results = caller(columns)
    with capturing():
        _require_equal(caller, results[:, reverse], caller(repeated))
    return results


@capturing()
def check_on_made_up_data(caller: Caller) -> None:
    """Require that a huge value in one column changes no other. Raises MixesColumns."""
    try:
        expected = caller(_made_up(caller))
        if not np.array_equal(expected, caller(_made_up(caller)), equal_nan=True):
            raise MixesColumns(
                f"{caller.declared} returns different steps for the same arguments, so its result "
                "would depend on the sharding: use no random numbers, and keep no values between "
                "calls except in state"
            )
        call_and_repeat(caller, _made_up(caller))
        # Each half of the sites gets a turn, since a function may select one site and ignore the rest.
        for first_site, spike in enumerate((_SPIKE, -_SPIKE)):
            columns = _made_up(caller)
            columns.deltas[first_site::2, 0] = spike
            columns.base[0] = spike
            columns.state[:, 0] = _SPIKE
            _require_equal(caller, expected[:, 1:], caller(columns)[:, 1:])
    except MixesColumns:
        raise
    except MethodError:
        return  # a function may reject made-up data, and real data will show a real mistake


@capturing()
def check_before_training(declared: CustomFunction, path: Path | None = None) -> None:
    """Find the mistakes that show without any update. Raises MethodError, as ``load`` does."""
    numbers = range(1, _MADE_UP_SITES + 1)
    sites = Sites(
        names=tuple(f"site-{number}" for number in numbers),
        squared_norms=tuple(map(float, numbers)),
        distances=tuple(float(j - i) for i in numbers for j in numbers if i < j),
    )
    caller = Caller(declared, load(declared, path), numbers, sites, _AnyMetrics())
    check_on_made_up_data(caller)


class _AnyMetrics(dict[str, "Doubles"]):
    def __missing__(self, _name: str) -> Doubles:
        return np.linspace(0.1, 0.9, _MADE_UP_SITES)


def _made_up(caller: Caller) -> Columns:
    """Return small, irregular values. Importing ``numpy.random`` would cost several megabytes."""
    rows = caller.sites + 1 + caller.state_rows
    indices = np.arange(rows * caller.width).reshape(rows, caller.width)
    residues = indices * indices * 7919 % 65_521
    values = (residues.astype(np.float64) - 32_760.25) * 1e-7
    state = np.abs(values[caller.sites + 1 :])  # it may be a variance
    return Columns(values[: caller.sites], values[caller.sites], state)


def _require_equal(caller: Caller, expected: Doubles, found: Doubles) -> None:
    if np.array_equal(expected, found, equal_nan=True):
        return
    message = (
        f"{caller.declared} mixes columns, so its result would depend on the sharding. It gets "
        "only a part of the model at a time: reduce along axis 0 only, and take the norms, "
        "distances and angles of whole updates from the argument gram"
    )
    with np.errstate(all="ignore"):
        is_slight = np.abs(expected - found).max() <= _ROUNDING * np.abs(expected).max()
    if is_slight:
        message += (
            ". The difference is slight, so @ may only have rounded a column differently in "
            "another position: keep to float64, and use np.where instead of deltas[:, mask]"
        )
    raise MixesColumns(message)

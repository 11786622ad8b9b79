"""Fit the models to the paper's measurements and compute each row's residuals.

A row agrees if its time is within 20% or two standard deviations, whichever is wider, and its cost within 15%.
"""

from dataclasses import astuple
from math import log
from typing import NamedTuple

from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES, function_usd

from .systems import FITTED, Parameters, Prediction, levels, memory_mb, predict
from .table import CLIENTS, MEASURED, MODEL_BYTES, TOO_LARGE, Row

TIME_TOLERANCE = 0.20
COST_TOLERANCE = 0.15


class Comparison(NamedTuple):
    """A measured row and its prediction. Residuals are ``predicted / measured - 1``."""

    row: Row
    predicted: Prediction
    time_residual: float
    time_tolerance: float
    cost_residual: float

    @property
    def agrees(self) -> bool:
        """Return whether both time and cost are within tolerance."""
        return (
            abs(self.time_residual) <= self.time_tolerance
            and abs(self.cost_residual) <= COST_TOLERANCE
        )


def evaluate(row: Row, parameters: Parameters = FITTED) -> Comparison:
    """Compare one row with its prediction."""
    predicted = predict(
        levels(row.system, MODEL_BYTES[row.model], row.shards), row.memory_mb, parameters
    )
    return Comparison(
        row,
        predicted,
        predicted.wall / row.wall_seconds - 1,
        max(2 * row.sd / row.wall_seconds, TIME_TOLERANCE),
        predicted.usd * 1000 / row.usd_per_1000 - 1,
    )


def evaluate_all(parameters: Parameters = FITTED) -> list[Comparison]:
    """Compare every measured row with its prediction."""
    return [evaluate(row, parameters) for row in MEASURED]


def too_large() -> list[tuple[str, str, int]]:
    """Return the rows that the paper could not run, each with its predicted memory in MB."""
    return [(model, system, memory_mb(MODEL_BYTES[model])) for model, system in TOO_LARGE]


def fit() -> Parameters:
    """Minimize the squares of ``log(predicted / measured) / tolerance`` over the time and cost of all rows."""
    from scipy.optimize import least_squares

    # Rates in MB/s, so that all five parameters have a similar magnitude.
    def parameters(x: list[float]) -> Parameters:
        return Parameters(x[0], x[1], x[2] * 1e6, x[3] * 1e6, x[4])

    def residuals(x: list[float]) -> list[float]:
        found = []
        for one in evaluate_all(parameters(x)):
            found.append(log(1 + one.time_residual) / one.time_tolerance)
            found.append(log(1 + one.cost_residual) / COST_TOLERANCE)
        return found

    bounds = ([0, 0, 10, 10, 0], [5, 1, 200, 200, 0.5])
    return parameters(least_squares(residuals, [0.5, 0.05, 55, 60, 0.05], bounds=bounds).x)


def drift(found: Parameters) -> float:
    """Return the largest relative difference of any parameter from ``FITTED``."""
    return max(abs(a / b - 1) for a, b in zip(astuple(found), astuple(FITTED), strict=True))


def stage_cost(row: Row) -> float:
    """Return the dollars per 1,000 rounds if only reading and computing are billed, as in the paper's sweep."""
    assert row.stages is not None
    requests = row.shards * (CLIENTS * PRICES.get + PRICES.put)
    seconds = row.shards * (row.stages.read + row.stages.compute)
    return 1000 * (function_usd(seconds * row.memory_mb / 1024, row.shards) + requests)

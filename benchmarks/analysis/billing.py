"""Price trials at AWS list prices, and compare them."""

from __future__ import annotations

import statistics
from math import ceil
from typing import TYPE_CHECKING

from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from harness.results import Trial


MIN_MIB = 128
"""Lambda's smallest memory size. Above it, any whole MiB can be configured."""


def billed_mib(trial: Trial) -> int:
    """Return the largest function's peak, so that no system pays for the gap up to the next cap."""
    return min(trial.memory_mib, max(MIN_MIB, ceil(trial.largest_peak / 2**20)))


def billed_seconds(trial: Trial) -> float:
    """Return the total duration of all invocations."""
    return trial.gb_seconds * 1024 / trial.memory_mib


def gb_seconds(trial: Trial) -> float:
    """Return the GB-seconds at ``billed_mib``. The durations were measured with the cap's CPU share."""
    return trial.gb_seconds * billed_mib(trial) / trial.memory_mib


def dollars(trial: Trial) -> float:
    """Return the cost of one round on x86 Lambda: duration, invocations and S3 requests."""
    return (
        gb_seconds(trial) * PRICES.gb_second_x86
        + trial.calls * PRICES.invocation
        + trial.gets * PRICES.get
        + trial.puts * PRICES.put
    )


def requests(trial: Trial) -> float:
    """Return the part of ``dollars`` that pays for S3 requests."""
    return trial.gets * PRICES.get + trial.puts * PRICES.put


def ratios(of: Sequence[Trial], to: Sequence[Trial], value: Callable[[Trial], float]) -> float:
    """Return the median of the paired ratios, or the ratio of the medians if the repeat counts differ."""
    if len(of) != len(to):
        return statistics.median(map(value, of)) / statistics.median(map(value, to))
    return statistics.median(paired_ratios(of, to, value))


def paired_ratios(
    of: Sequence[Trial], to: Sequence[Trial], value: Callable[[Trial], float]
) -> list[float]:
    """Return the ratio for each repetition that both sides have."""
    reference = {trial.repeat: value(trial) for trial in to}
    return [value(t) / reference[t.repeat] for t in of if t.repeat in reference]

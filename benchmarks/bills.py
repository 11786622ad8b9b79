"""What trials cost on AWS Lambda, and how they compare."""

from __future__ import annotations

import statistics
from math import ceil
from typing import TYPE_CHECKING

from gradsharding.platforms.aws_lambda.prices import PRICES

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from experiments import Trial


LEAST_MIB = 128
"""What AWS bills at least for the memory of a function; above it has every MiB."""


def billed_mib(trial: Trial) -> int:
    """The memory that a function of this round has to have: what the largest one held. The caps that were
    tried come in steps, and nobody has to pay for the next one."""
    return min(trial.memory_mib, max(LEAST_MIB, ceil(trial.largest_peak / 2**20)))


def billed_seconds(trial: Trial) -> float:
    """Of all its calls together."""
    return trial.gb_seconds * 1024 / trial.memory_mib


def gb_seconds(trial: Trial) -> float:
    """Of that memory, for as long as the functions ran: with the processor of their cap, which is not less."""
    return trial.gb_seconds * billed_mib(trial) / trial.memory_mib


def dollars(trial: Trial) -> float:
    """Of one round on AWS Lambda with x86: time, calls and the requests to S3."""
    return (
        gb_seconds(trial) * PRICES.gb_second_x86
        + trial.calls * PRICES.invocation
        + trial.gets * PRICES.get
        + trial.puts * PRICES.put
    )


def requests(trial: Trial) -> float:
    """What of ``dollars`` S3 asks for its requests."""
    return trial.gets * PRICES.get + trial.puts * PRICES.put


def ratios(of: Sequence[Trial], to: Sequence[Trial], value: Callable[[Trial], float]) -> float:
    """The median of the ratios, repeat by repeat; that of the medians where one ran less often, since they
    did not run in turns."""
    if len(of) != len(to):
        return statistics.median(map(value, of)) / statistics.median(map(value, to))
    return statistics.median(each_ratio(of, to, value))


def each_ratio(
    of: Sequence[Trial], to: Sequence[Trial], value: Callable[[Trial], float]
) -> list[float]:
    """Of the repeats that both have."""
    beside = {trial.repeat: value(trial) for trial in to}
    return [value(t) / beside[t.repeat] for t in of if t.repeat in beside]

"""Model the paper's three systems as levels of Lambda invocations with one set of parameters.

Every invocation downloads its sources sequentially over one connection, averages them and uploads one object.
Levels run sequentially, and the invocations of a level run concurrently up to the account's quota::

    call  = start + sources * (request + bytes / read_rate) + sources * bytes * cpu / share + request + bytes / write_rate
    level = waves * longest call * straggling(concurrent calls)

The structures follow from the paper's counts for 20 clients:

* Sharded: one level of M invocations, each over the same shard of all clients.
* λ-FL: 5 invocations, 24 GETs and 5 PUTs, so a fan-in of 5 with four leaves and a root.
* LIFL: 11 invocations, 30 GETs and 11 PUTs, so a fan-in of 3 with levels of 7, 3 and 1.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil, isqrt
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._coordinator.planning.estimates.cost import straggling
from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES, RATES, function_usd

from .table import CLIENTS, GRADSSHARDING, LAMBDA_FL, LIFL

if TYPE_CHECKING:
    from collections.abc import Sequence


@dataclass(frozen=True, slots=True)
class Parameters:
    """The parameters shared by all rows. The first five are fitted, and rates are bytes per second."""

    start: float
    request: float
    read_rate: float
    write_rate: float
    spread: float
    cpu: float = 0.19e-9
    """CPU seconds per byte for ``np.load`` and ``np.add``, from the compute stages of the paper's sweep."""
    concurrency: int = 10
    """The quota of concurrent invocations. The paper's 3,008 MB limit indicates a new account with reduced
    quotas, and its 16 shards took twice as long as one function (22.3 s against 11.9 s)."""


FITTED = Parameters(start=0.122, request=0.0737, read_rate=56.2e6, write_rate=47.6e6, spread=0.0582)
"""The fit to all 13 measured rows, from ``python -m benchmarks paper_model --fit``."""

LIMIT_MB = 3008
"""The maximum memory of the paper's functions."""


class Call(NamedTuple):
    """One invocation, which reads ``sources`` objects of ``object_bytes`` each."""

    sources: int
    object_bytes: float


Levels = list[list[Call]]


class Prediction(NamedTuple):
    """A round's wall-clock seconds, billed seconds, dollars and requests, excluding the clients'."""

    wall: float
    billed: float
    usd: float
    calls: int
    gets: int
    puts: int


def levels(system: str, model_bytes: int, shards: int = 1, clients: int = CLIENTS) -> Levels:
    """Return the invocations of a round, by level."""
    if system == GRADSSHARDING:
        return [[Call(clients, model_bytes / shards)] * shards]
    return tree(model_bytes, clients, {LAMBDA_FL: 1 + isqrt(clients - 1), LIFL: 3}[system])


def tree(model_bytes: int, clients: int, fan_in: int) -> Levels:
    """Combine up to ``fan_in`` whole models per invocation until one remains."""
    out: Levels = []
    while clients > 1:
        full, rest = divmod(clients, fan_in)
        out.append([Call(fan_in, model_bytes)] * full + [Call(rest, model_bytes)] * (rest > 0))
        clients = full + (rest > 0)
    return out


def memory_mb(object_bytes: float) -> int:
    """Return the paper's memory size: three objects plus 450 MB for the runtime."""
    return ceil(3 * object_bytes / 2**20 + 450)


def predict(plan: Levels, memory: int, parameters: Parameters = FITTED) -> Prediction:
    """Predict a round on functions of ``memory`` MB. Cold starts are billed."""
    share = RATES.platform.share(memory)

    def seconds(call: Call) -> float:
        read = call.sources * (parameters.request + call.object_bytes / parameters.read_rate)
        compute = call.sources * call.object_bytes * parameters.cpu / share
        return (
            parameters.start
            + read
            + compute
            + parameters.request
            + call.object_bytes / parameters.write_rate
        )

    def wall(level: Sequence[Call]) -> float:
        waves = ceil(len(level) / parameters.concurrency)
        at_once = min(len(level), parameters.concurrency)
        return waves * max(map(seconds, level)) * straggling(at_once, parameters.spread)

    every = [call for level in plan for call in level]
    billed = sum(map(seconds, every))
    gets = sum(call.sources for call in every)
    usd = (
        function_usd(billed * memory / 1024, len(every))
        + gets * PRICES.get
        + len(every) * PRICES.put
    )
    return Prediction(sum(map(wall, plan)), billed, usd, len(every), gets, len(every))

"""Estimate the cost of an AWS run from the cost models and list prices, without any request to AWS."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, NamedTuple

from analysis.memory import CAPS, models_held
from baselines.models.systems import Call, predict
from baselines.ours import GradsSharding
from baselines.systems import Paper
from harness.specs import TIMEOUT_SECONDS
from harness.updates import NPY_HEADER

from gradsharding._coordinator.planning.estimates.cost import Work, shard_time
from gradsharding._coordinator.platforms.aws_lambda.prices import (
    PRICES,
    RATES,
    Arch,
    estimate,
    function_usd,
)
from gradsharding.api.platforms import LAMBDA

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aws.backend import OnLambda
    from harness.updates import Workload

MIB = 1 << 20
RUNTIME_MIB = 120
"""Python, NumPy and boto3, with a margin."""

OUT_OF_AWS_GB = 0.09
"""Egress in dollars per GB: https://aws.amazon.com/s3/pricing/"""

STORED_GB_MONTH = 0.023
HOURS = 730
"""Hours per month."""

_OUTPUT_HEADER = 16 << 10


class RoundEstimate(NamedTuple):
    """One round of one system, excluding the clients' requests."""

    name: str
    memory_mib: int
    seconds: float
    gb_seconds: float
    calls: int
    usd: float


class RunEstimate(NamedTuple):
    """A whole run. ``uploaded`` and ``downloaded`` are bytes between this machine and S3."""

    rounds: tuple[RoundEstimate, ...]
    repeats: int
    uploaded: int
    downloaded: int
    usd: float

    @property
    def seconds(self) -> float:
        """Return the duration of all rounds, run sequentially."""
        return self.repeats * sum(one.seconds for one in self.rounds)


def starting_memory(system: OnLambda, work: Workload) -> int:
    """Return the first memory size to try, based on the model copies that a function holds."""
    needed = models_held(system.system.name, work.clients) * work.layout.size / MIB + RUNTIME_MIB
    return next((cap for cap in CAPS if cap >= needed), CAPS[-1])


def bill(
    systems: Sequence[OnLambda],
    work: Workload,
    repeats: int,
    arch: Arch,
    from_mib: int | None = None,
) -> RunEstimate:
    """Estimate a whole run. Each system starts at ``from_mib``, by default its ``starting_memory``."""
    rounds = tuple(
        expected(system, work, from_mib or starting_memory(system, work), arch)
        for system in systems
    )
    forms = {getattr(system.system, "shards", 0) for system in systems if _is_paper(system)}
    size = work.layout.size
    uploaded = size * (work.clients + work.distinct * (1 + len(forms)))
    puts = work.clients + work.distinct * (1 + sum(forms))
    downloaded = size * len(systems)
    usd = (
        repeats * sum(one.usd for one in rounds)
        + puts * 3 * PRICES.put  # an upload of one part is three requests
        + downloaded / 1e9 * OUT_OF_AWS_GB
        + uploaded / 1e9 * STORED_GB_MONTH / HOURS
    )
    return RunEstimate(rounds, repeats, uploaded, downloaded, usd)


def expected(system: OnLambda, work: Workload, memory_mib: int, arch: Arch) -> RoundEstimate:
    """Estimate one round in which every invocation is a cold start."""
    inner, size = system.system, work.layout.size
    if isinstance(inner, GradsSharding):
        whole = Work(size, _OUTPUT_HEADER, work.clients, TIMEOUT_SECONDS, readers=0)
        ours = estimate(whole, memory_mib, inner.shards, inner.shards, arch)
        usd = ours.usd - work.clients * PRICES.put
        return _of(system, memory_mib, ours.seconds, ours.billed_seconds, ours.calls, usd)
    if isinstance(inner, Paper):
        plan = [[Call(work.clients, size / inner.shards)] * inner.shards]
    else:
        levels = inner.levels(work, "")
        plan = [[Call(len(call.sources), size) for call in level] for level in levels]
        if inner.variant != "published":
            return _with_reducer(system, work, plan, memory_mib, arch)
    theirs = predict(plan, memory_mib)
    usd = (
        function_usd(theirs.billed * memory_mib / 1024, theirs.calls, arch)
        + theirs.gets * PRICES.get
        + theirs.puts * PRICES.put
    )
    return _of(system, memory_mib, theirs.wall, theirs.billed, theirs.calls, usd)


def _with_reducer(
    system: OnLambda, work: Workload, plan: list[list[Call]], memory_mib: int, arch: Arch
) -> RoundEstimate:
    size = work.layout.size
    wall = billed = usd = 0.0
    for level in plan:
        times = []
        for call in level:
            sizing = system.system.sizing(work, memory_mib, call.sources, LAMBDA)
            parts = ceil((size + NPY_HEADER) / sizing.part_bytes)
            reading = Work(size, NPY_HEADER, call.sources, TIMEOUT_SECONDS)
            times.append(shard_time(reading, sizing, memory_mib, parts, size, RATES).seconds)
            reads = 1 if sizing.is_streamed else ceil(size / sizing.range_bytes)
            usd += (call.sources * (1 + reads) + 1) * PRICES.get + (parts + 4) * PRICES.put
        wall, billed = wall + max(times), billed + sum(times)
    calls = sum(map(len, plan))
    usd += function_usd(billed * memory_mib / 1024, calls, arch)
    return _of(system, memory_mib, wall, billed, calls, usd)


def _of(
    system: OnLambda, memory_mib: int, seconds: float, billed: float, calls: int, usd: float
) -> RoundEstimate:
    return RoundEstimate(system.name, memory_mib, seconds, billed * memory_mib / 1024, calls, usd)


def _is_paper(system: OnLambda) -> bool:
    return isinstance(system.system, Paper)

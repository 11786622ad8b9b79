"""What a run on AWS Lambda will cost, before anything is made: by the cost models of this project
and of the paper's functions, at AWS's list prices. Asks nobody."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, NamedTuple

from baselines.models.systems import Call, predict
from experiments import CAPS
from held import models_held
from lambda_account import TIMEOUT_SECONDS
from ours import Ours
from systems import Paper
from updates import NPY_HEADER

from gradsharding.api.platforms import LAMBDA
from gradsharding.planning.cost import Work, shard_time
from gradsharding.platforms.aws_lambda.prices import PRICES, RATES, Arch, estimate, function_usd

if TYPE_CHECKING:
    from collections.abc import Sequence

    from lambda_scene import OnLambda
    from updates import Workload

MIB = 1 << 20
RUNTIME_MIB = 120
"""Python, numpy and boto3 in a function, with something to spare."""

OUT_OF_AWS_GB = 0.09
"""Dollars a GB: https://aws.amazon.com/s3/pricing/"""

STORED_GB_MONTH = 0.023
HOURS = 730
"""Of a month."""

_OUTPUT_HEADER = 16 << 10


class Expected(NamedTuple):
    """One round of one system, without the requests of clients and readers."""

    name: str
    memory_mib: int
    seconds: float
    gb_seconds: float
    calls: int
    usd: float


class Bill(NamedTuple):
    """A whole run. ``uploaded`` and ``downloaded`` are bytes between this machine and S3."""

    rounds: tuple[Expected, ...]
    repeats: int
    uploaded: int
    downloaded: int
    usd: float

    @property
    def seconds(self) -> float:
        """Of all rounds, one after another."""
        return self.repeats * sum(one.seconds for one in self.rounds)


def least_memory(system: OnLambda, work: Workload) -> int:
    """Where to begin to look for the smallest memory that is enough: what a function has to hold
    says it. Those that stream begin at the least that Lambda gives."""
    needed = models_held(system.system.name, work.clients) * work.layout.size / MIB + RUNTIME_MIB
    return next((cap for cap in CAPS if cap >= needed), CAPS[-1])


def bill(
    systems: Sequence[OnLambda],
    work: Workload,
    repeats: int,
    arch: Arch,
    from_mib: int | None = None,
) -> Bill:
    """A run of these systems; ``from_mib`` None: each begins at its ``least_memory``."""
    rounds = tuple(
        expected(system, work, from_mib or least_memory(system, work), arch) for system in systems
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
    return Bill(rounds, repeats, uploaded, downloaded, usd)


def expected(system: OnLambda, work: Workload, memory_mib: int, arch: Arch) -> Expected:
    """One round, every call a cold start."""
    inner, size = system.system, work.layout.size
    if isinstance(inner, Ours):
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
            return _by_our_reader(system, work, plan, memory_mib, arch)
    theirs = predict(plan, memory_mib)
    usd = (
        function_usd(theirs.billed * memory_mib / 1024, theirs.calls, arch)
        + theirs.gets * PRICES.get
        + theirs.puts * PRICES.put
    )
    return _of(system, memory_mib, theirs.wall, theirs.billed, theirs.calls, usd)


def _by_our_reader(
    system: OnLambda, work: Workload, plan: list[list[Call]], memory_mib: int, arch: Arch
) -> Expected:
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
) -> Expected:
    return Expected(system.name, memory_mib, seconds, billed * memory_mib / 1024, calls, usd)


def _is_paper(system: OnLambda) -> bool:
    return isinstance(system.system, Paper)

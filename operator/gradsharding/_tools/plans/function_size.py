"""Recommend the memory and concurrency of a round on Lambda, for ``plan``.

The advice is for all expected updates, so that it does not change while they arrive.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from math import inf
from typing import NamedTuple

from gradsharding._coordinator.planning.estimates.recommendation import (
    fast_concurrency,
    fast_memory,
    is_worth_changing,
)
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.planner import expected
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding._coordinator.platforms.aws_lambda.commands import UpdateCommands
from gradsharding._coordinator.platforms.aws_lambda.platform import region_of, unqualified
from gradsharding._coordinator.rounds.collection.collect import closing_count
from gradsharding._coordinator.rounds.forecast import KnownInputs
from gradsharding._tools.plans.estimates import estimated
from gradsharding._tools.plans.plan_document import EstimateRow, Recommendation
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason


class SizeAdvice(NamedTuple):
    """The function size for a round.

    Attributes:
        memory_mib: The memory that makes the round fast with its own ``maxConcurrency``.
        change: The ``recommended`` object of ``plan --json``. None if a change would gain little.
        misfit: The reason why the expected updates cannot be planned, and get no advice.
    """

    memory_mib: int | None = None
    change: Recommendation | None = None
    misfit: str = ""

    def added_to(self, message: str) -> str:
        """Return a plan's message, followed by the ``misfit`` if there is one."""
        return f"{message.removesuffix('.')}. {self.misfit}" if self.misfit else message


def advise_size(inputs: KnownInputs, *, in_series: bool, profile: str | None) -> SizeAdvice:
    """Size a round on Lambda for the expected updates."""
    spec = inputs.spec
    updates = expected_updates(inputs)
    try:
        passes = expected(inputs.plan(updates), spec, inputs.tuning)
        return size_for(spec, passes, inputs.tuning, in_series=in_series, profile=profile)
    except RoundFailed as error:  # the updates are a guess, which must not fail the command
        if error.reason == Reason.QUORUM_NOT_MET:
            return SizeAdvice()
        return SizeAdvice(misfit=f"With {updates} updates, the round may fail: {error.message}")


def size_for(
    spec: RoundSpec,
    passes: Sequence[Plan],
    tuning: Tuning = DEFAULT,
    *,
    in_series: bool = False,
    profile: str | None = None,
) -> SizeAdvice:
    """Size the passes of a round on Lambda. Raises RoundFailed if its own functions do not fit."""
    own = spec.function

    @cache
    def estimate(memory_mib: int, limit: int) -> EstimateRow:
        function = replace(own, memory_mib=memory_mib, max_concurrency=limit)
        row = estimated(replace(spec, function=function), passes, tuning, in_series=in_series)
        assert row is not None  # Lambda has prices
        return row

    def seconds(memory_mib: int, limit: int) -> float:
        try:
            return estimate(memory_mib, limit)["seconds"]
        except RoundFailed:
            return inf

    current = estimate(own.memory_mib, own.concurrency)
    # Memory comes first, so that it also suits an account whose quota allows no more functions.
    fast_mib = fast_memory(lambda size: seconds(size, own.concurrency), own.memory_mib)
    limit = fast_concurrency(lambda count: seconds(fast_mib, count), own.concurrency)
    if not is_worth_changing(seconds(fast_mib, own.concurrency), seconds(fast_mib, limit)):
        limit = own.concurrency
    needs_memory = any(
        is_worth_changing(seconds(own.memory_mib, count), seconds(fast_mib, count))
        for count in (own.concurrency, limit)
    )
    memory_mib = fast_mib if needs_memory else own.memory_mib
    if not is_worth_changing(current["seconds"], seconds(memory_mib, limit)):
        return SizeAdvice(fast_mib, None)

    section = "spec.template.function" if in_series else "spec.function"
    fields: dict[str, int] = {}
    faster = estimate(memory_mib, limit)
    change: Recommendation = {
        "memory_mib": memory_mib,
        "max_concurrency": limit,
        "shards": faster["shards"],
        "seconds": faster["seconds"],
        "usd": faster["usd"],
        "updates": len(passes[-1].participants),
        "current": {"seconds": current["seconds"], "usd": current["usd"]},
        "fields": fields,
    }
    if "slices" in faster:
        change["slices"] = faster["slices"]
    if memory_mib != own.memory_mib:
        fields[f"{section}.memoryMiB"] = memory_mib
        change["command"] = _commands(spec, profile).configure(f"--memory-size {memory_mib}")
    if limit != own.concurrency:
        fields[f"{section}.maxConcurrency"] = limit
        change["seconds_at_own_concurrency"] = seconds(memory_mib, own.concurrency)
    return SizeAdvice(fast_mib, change)


def expected_updates(inputs: KnownInputs) -> int:
    """Expect an update from every member. ``maxCount`` is only a cap, and may be far too high."""
    collected = inputs.collected
    members = closing_count(inputs.spec, collected) if collected.attendance else None
    return max(members or 0, len(collected.accepted), inputs.spec.updates.min_count)


def _commands(spec: RoundSpec, profile: str | None) -> UpdateCommands:
    """Describe the function from the spec alone, because ``plan`` does not call Lambda."""
    function = spec.function.aws_lambda
    assert function is not None
    name = unqualified(function.function_name)
    return UpdateCommands(
        name,
        qualifier=function.function_name[len(name) + 1 :],
        region=function.region or region_of(name) or spec.store.region,
        profile=profile,
    )

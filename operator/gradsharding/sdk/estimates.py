"""Estimate the duration and cost of a planned round, also for other function sizes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from gradsharding.planning.compare import Estimate, compare, together
from gradsharding.planning.cost import Work
from gradsharding.planning.planner import shard_count
from gradsharding.planning.traffic import planned_bytes
from gradsharding.planning.tuning import DEFAULT, Tuning
from gradsharding.platforms.aws_lambda.prices import MEMORIES, PRICES, egress_usd, estimate
from gradsharding.platforms.registry import pricing_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding.api.spec import RoundSpec
    from gradsharding.planning.plan import Plan


def estimated(
    spec: RoundSpec, plans: Sequence[Plan], tuning: Tuning = DEFAULT
) -> dict[str, Any] | None:
    """Estimate all passes of the round as specified; None if its platform has no prices.

    Raises RoundFailed if the round does not fit its functions.
    """
    function, prices = spec.function, pricing_of(spec.function.platform)
    if prices is None:
        return None
    works = _works(spec, plans, tuning)
    each = [
        prices.estimate(
            work, function.memory_mib, shard_count(plan, spec, tuning), function.max_concurrency
        )
        for work, plan in zip(works, plans, strict=True)
    ]
    return _row(together(each), _egress(plans[-1]))


def comparison(spec: RoundSpec, plans: Sequence[Plan], tuning: Tuning = DEFAULT) -> dict[str, Any]:
    """Compare function sizes on AWS Lambda, whatever the round's platform.

    Raises RoundFailed if no size fits.
    """
    works, function = _works(spec, plans, tuning), spec.function
    own = (max(MEMORIES[0], function.memory_mib), shard_count(plans[-1], spec, tuning))

    def price(memory_mib: int, shards: int) -> Estimate:
        return together(
            [estimate(work, memory_mib, shards, function.max_concurrency) for work in works]
        )

    found = compare(price, function.max_concurrency, memories=MEMORIES, also=own)
    egress = _egress(plans[-1])
    return {
        "prices": {"date": PRICES.date, "source": PRICES.source, "arch": "x86_64"},
        "rows": [{**_row(row, egress), "marks": list(found.marks(row))} for row in found.rows],
        "misfits": [
            {"memory_mib": memory_mib, "message": message} for memory_mib, message in found.misfits
        ],
        "why": found.why,
    }


def _works(spec: RoundSpec, plans: Sequence[Plan], tuning: Tuning) -> list[Work]:
    return [_work(spec, plan, tuning) for plan in plans]


def _work(spec: RoundSpec, plan: Plan, tuning: Tuning) -> Work:
    """Describe one pass. Client uploads and downloads are counted only in the last one."""
    sent = () if plan.measuring else plan.participants
    sizes = None if plan.measuring else planned_bytes(plan)
    combined = plan.layout.bytes_combined
    return Work(
        plan.layout.size,
        plan.header_length,
        len(plan.sources),
        spec.function.timeout_seconds,
        tasks=plan.tasks,
        tuning=tuning,
        clients=len(sent),
        folders=tuple(len(p.files) for p in sent if p.files),
        method=plan.work,
        read_bytes=plan.bytes_to_read,
        files=len(plan.files),
        saved_bytes=sum(combined - (p.encoded_bytes or combined) for p in plan.sources),
        update_bytes=sizes.upload if sizes else None,
        patch_bytes=sizes.download if sizes and sizes.is_patch else 0,
    )


def _egress(plan: Plan) -> float:
    return egress_usd(len(plan.participants), planned_bytes(plan).download)


def _row(row: Estimate, egress: float) -> dict[str, Any]:
    return {
        "memory_mib": row.memory_mib,
        "shards": row.shards,
        "seconds": round(row.seconds, 2),
        "usd": round(row.usd, 8),
        "usd_functions": round(row.usd_functions, 8),
        "usd_store": round(row.usd_store, 8),
        "usd_egress": round(egress, 8),
        "gets": row.gets,
        "puts": row.puts,
    }

"""Estimate the time and cost of a planned round, as the JSON objects that ``plan`` prints."""

from collections.abc import Sequence
from dataclasses import replace

from gradsharding._coordinator.planning.estimates.compare import Estimate, compare, together
from gradsharding._coordinator.planning.estimates.cost import Work
from gradsharding._coordinator.planning.estimates.slicing import may_slice
from gradsharding._coordinator.planning.estimates.traffic import planned_bytes
from gradsharding._coordinator.planning.estimates.workload import workload
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.planner import shard_count
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding._coordinator.platforms.aws_lambda.prices import (
    MEMORIES,
    PRICES,
    egress_usd,
    estimate,
)
from gradsharding._coordinator.platforms.registry import pricing_of
from gradsharding._shared.store.endpoint import is_aws
from gradsharding._tools.plans.plan_document import ComparisonSection, EstimateRow
from gradsharding.api.spec import RoundSpec

HIGHER_LIMITS = (16, 128, 512, 1000)
"""The values of ``maxConcurrency`` that a plan may suggest. The last is the field's maximum."""

WORTH_SUGGESTING = 0.9
"""A limit is suggested only if it takes at most this share of the time of the next lower one."""


def estimated(
    spec: RoundSpec, plans: Sequence[Plan], tuning: Tuning = DEFAULT, *, in_series: bool = False
) -> EstimateRow | None:
    """Estimate all passes of the round as specified; None if its platform has no prices.

    Raises RoundFailed if the round does not fit its functions.
    """
    function = spec.function
    prices = pricing_of(spec.function.platform)
    if prices is None:
        return None
    works = _workloads(spec, plans, tuning, in_series)
    counts = [shard_count(plan, spec, tuning) for plan in plans]

    def price(*, allows_slices: bool) -> EstimateRow:
        estimates = [
            prices.estimate(
                replace(work, may_slice=allows_slices),
                function.memory_mib,
                shards,
                function.concurrency,
            )
            for work, shards in zip(works, counts, strict=True)
        ]
        return _row(together(estimates), _egress(plans[-1]))

    row = price(allows_slices=may_slice(plans[-1], function))
    if "slices" in row:
        whole = price(allows_slices=False)
        row["without_slices"] = {"seconds": whole["seconds"], "usd": whole["usd"]}
    return row


def higher_limits(
    spec: RoundSpec,
    plans: Sequence[Plan],
    seconds: float,
    tuning: Tuning = DEFAULT,
    *,
    in_series: bool = False,
) -> list[EstimateRow]:
    """Estimate a round that takes ``seconds`` with each higher ``maxConcurrency`` that shortens it."""
    rows: list[EstimateRow] = []
    for limit in HIGHER_LIMITS:
        if limit <= spec.function.concurrency:
            continue
        wider = replace(spec, function=replace(spec.function, max_concurrency=limit))
        row = estimated(wider, plans, tuning, in_series=in_series)
        if row is not None and row["seconds"] <= seconds * WORTH_SUGGESTING:
            rows.append({"max_concurrency": limit, **row})
            seconds = row["seconds"]
    return rows


def comparison(
    spec: RoundSpec, plans: Sequence[Plan], tuning: Tuning = DEFAULT, *, in_series: bool = False
) -> ComparisonSection:
    """Compare function sizes on AWS Lambda, whatever the round's platform.

    Raises RoundFailed if no size fits.
    """
    function = spec.function
    works = _workloads(spec, plans, tuning, in_series)
    own = (max(MEMORIES[0], function.memory_mib), shard_count(plans[-1], spec, tuning))

    def price(memory_mib: int, shards: int) -> Estimate:
        return together(
            [estimate(work, memory_mib, shards, function.concurrency) for work in works]
        )

    found = compare(price, function.concurrency, memories=MEMORIES, also=own)
    egress = _egress(plans[-1])
    return {
        "prices": {"date": PRICES.date, "source": PRICES.source, "arch": "x86_64"},
        "rows": [{**_row(row, egress), "marks": list(found.marks(row))} for row in found.rows],
        "misfits": [
            {"memory_mib": memory_mib, "message": message} for memory_mib, message in found.misfits
        ],
        "why": found.why,
    }


def _workloads(
    spec: RoundSpec, plans: Sequence[Plan], tuning: Tuning, in_series: bool
) -> list[Work]:
    """Describe each pass. The coordinator cannot see the sites' proxies, so it assumes none."""
    endpoint = spec.store.public_endpoint or spec.store.endpoint
    tuning = replace(tuning, is_on_aws=endpoint is None or is_aws(endpoint))
    timeout = spec.function.timeout_seconds
    return [workload(plan, timeout, tuning, in_series=in_series) for plan in plans]


def _egress(plan: Plan) -> float:
    return egress_usd(len(plan.participants), planned_bytes(plan).download)


def _row(row: Estimate, egress: float) -> EstimateRow:
    fields: EstimateRow = {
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
    if row.slices:
        fields["slices"] = row.slices
    return fields

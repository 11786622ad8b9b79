"""The automatic shard count on Lambda follows the sizing that the round will really have."""

from dataclasses import replace

import pytest
from support.real_plans import LAMBDA, clients, planned, real_model

from gradsharding._coordinator.planning.estimates.cost import effort, shard_time
from gradsharding._coordinator.planning.estimates.soonest import TOLERANCE
from gradsharding._coordinator.planning.estimates.workload import workload
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT
from gradsharding._coordinator.platforms.aws_lambda.prices import RATES


def int1_round(sites, **function):
    """Plan a round of 22 parts. Each of 16 shards would have at most two, as each of 11 has."""
    layout = real_model("GPT-2", "F32")
    spec, [plan] = planned(layout, clients(layout, sites, "int1"), "Int1", **LAMBDA, **function)
    return plan, workload(plan, spec.function.timeout_seconds, DEFAULT)


@pytest.mark.parametrize(
    ("sites", "memory_mib", "need"),
    [(20, 128, "has_parts_in_files"), (200, 256, "assumes_kernels")],
)
def test_round_with_files_or_kernels_gets_no_useless_shards(sites, memory_mib, need):
    plan, work = int1_round(sites, memoryMiB=memory_mib)
    chosen = effort(work, memory_mib, len(plan.shards), 16, RATES)
    widest = effort(work, memory_mib, 16, 16, RATES)
    assert getattr(plan.sizing, need)
    assert len(plan.shards) == 11
    assert chosen.seconds <= widest.seconds * TOLERANCE


@pytest.mark.parametrize(("memory_mib", "has_second_buffer"), [(256, False), (1769, True)])
def test_estimate_counts_on_a_second_buffer_where_it_fits(memory_mib, has_second_buffer):
    _, work = int1_round(20, memoryMiB=memory_mib)
    assert effort(work, memory_mib, 4, 4, RATES).sizing.has_second_buffer == has_second_buffer


def test_second_buffer_shortens_the_estimate():
    plan, work = int1_round(20, memoryMiB=1769)
    with_one, with_two = (
        shard_time(work, replace(plan.sizing, has_second_buffer=has), 1769, 22, work.size, RATES)
        for has in (False, True)
    )
    assert with_two.seconds < with_one.seconds

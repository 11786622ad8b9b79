"""The automatic shard count, and the requests of the benchmark rounds on Lambda."""

import pytest
from support.round_kit import spec

from gradsharding._coordinator.planning.estimates.cost import Work, aws_rates, effort
from gradsharding._coordinator.planning.estimates.cpu import FOR_SHARD_COUNTS
from gradsharding._coordinator.planning.estimates.soonest import MAX_GETS_PER_SECOND, TOLERANCE
from gradsharding._coordinator.planning.estimates.workload import workload
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._coordinator.planning.planner import (
    PlanRequest,
    expected,
    first_plan,
    shard_count,
)
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT
from gradsharding._coordinator.platforms.aws_lambda.prices import estimate
from gradsharding._tools.plans.estimates import estimated, higher_limits
from gradsharding.api.platforms import LAMBDA
from gradsharding_reducer.task import Extent

RESNET, VGG = 44_726_568, 537_206_056
GPT2_LARGE, FIVE_GB = 3_096_120_320, 5 << 30
ON_LAMBDA = {"platform": "Lambda", "lambda": {"functionName": "reducer"}}
MEDIAN = {"method": "FedMedian", "weighting": "Uniform"}
KRUM = {"method": "Krum", "weighting": "Uniform", "byzantine": 1}
TWENTY = {"updates_minCount": 20, "updates_maxCount": 20}


def planned(size, function, clients=20, extents=1, **changes):
    """Return the spec and first plan of a round whose updates store ``extents`` reversed pieces."""
    wanted = spec(function=function, **changes)
    piece = size // extents
    stored = tuple(Extent(i * piece, piece, 0, (extents - i) * piece) for i in range(extents))
    participants = [Participant(f"{i:03}", "etag", None, 1, stored) for i in range(clients)]
    layout = TensorLayout.of([("weight", "F32", (size // 4,))])
    return wanted, first_plan(wanted, PlanRequest("uid", layout, participants))


@pytest.mark.parametrize(
    ("size", "limit", "shards"),
    [
        (0, 16, 1),
        (4 << 20, 1000, 1),
        (RESNET, 16, 8),
        (RESNET, 128, 8),
        (VGG, 16, 16),
        (GPT2_LARGE, 16, 16),
        (GPT2_LARGE, 128, 128),
        (FIVE_GB, 16, 16),
        (FIVE_GB, 128, 128),
    ],
)
def test_shards_of_the_benchmark_models_on_lambda(size, limit, shards):
    _, plan = planned(size, ON_LAMBDA | {"memoryMiB": 256, "maxConcurrency": limit})
    assert len(plan.shards) == shards


@pytest.mark.parametrize("aggregation", [{"method": "FedAvg"}, MEDIAN, KRUM], ids=str)
@pytest.mark.parametrize(("size", "limit"), [(12 << 20, 16), (RESNET, 5), (150 << 20, 40)])
@pytest.mark.parametrize("memory_mib", [128, 2048])
def test_no_other_count_ends_a_pass_much_sooner(aggregation, size, limit, memory_mib):
    function = ON_LAMBDA | {"memoryMiB": memory_mib, "maxConcurrency": limit}
    wanted, first = planned(size, function, aggregation=aggregation, **TWENTY)
    rates = aws_rates(LAMBDA.capabilities, FOR_SHARD_COUNTS)
    for plan in expected(first, wanted):
        work = workload(plan, wanted.function.timeout_seconds, DEFAULT)
        seconds = [
            effort(work, memory_mib, count + 1, limit, rates).seconds for count in range(limit)
        ]
        chosen = estimated(wanted, [plan])
        assert chosen["shards"] == len(plan.shards)
        assert seconds[shard_count(plan, wanted) - 1] <= min(seconds) * TOLERANCE


@pytest.mark.parametrize(
    ("size", "memory_mib", "shards"), [(16_969_268, 256, 4), (1_276_026_596, 1024, 229)]
)
def test_calibration_does_not_change_shard_counts(size, memory_mib, shards):
    """These counts are close calls, which other coefficients tip."""
    function = ON_LAMBDA | {"memoryMiB": memory_mib, "maxConcurrency": 1000}
    assert len(planned(size, function)[1].shards) == shards


@pytest.mark.parametrize(
    ("aggregation", "megabytes", "shards"),
    [(MEDIAN, 1450, 260), (MEDIAN, 2800, 442), (KRUM, 1600, 270), (KRUM, 4300, 559)],
)
def test_robust_methods_keep_their_shard_counts(aggregation, megabytes, shards):
    """A tenth more or less time to sort or compare tips one of these counts."""
    function = ON_LAMBDA | {"memoryMiB": 512, "maxConcurrency": 1000}
    _, plan = planned(megabytes * 10**6, function, aggregation=aggregation, **TWENTY)
    assert len(plan.shards) == shards


@pytest.mark.parametrize("updates", [400, 1000])
def test_whole_shards_read_no_faster_than_s3_serves(updates):
    function = ON_LAMBDA | {"memoryMiB": 256, "maxConcurrency": 128}
    wanted, plan = planned(700 * 10**6, function, aggregation=MEDIAN, clients=updates)
    work = workload(plan, wanted.function.timeout_seconds, DEFAULT)
    found = effort(work, 256, len(plan.shards), 128, aws_rates(LAMBDA.capabilities))
    assert 0.8 * MAX_GETS_PER_SECOND < found.input_gets / found.seconds <= MAX_GETS_PER_SECOND


def test_explicit_shards_are_kept_whatever_their_rate():
    function = ON_LAMBDA | {"memoryMiB": 256, "maxConcurrency": 128, "shards": 120}
    _, plan = planned(700 * 10**6, function, aggregation=MEDIAN, clients=400)
    assert len(plan.shards) == 120


def test_shards_that_gain_little_are_left_out():
    """Two small updates take less time to read than a function takes to start."""
    _, plan = planned(RESNET, ON_LAMBDA | {"memoryMiB": 2048}, clients=2)
    assert 1 < len(plan.shards) < 8


def test_coordinators_time_bounds_a_wide_round():
    _, plan = planned(FIVE_GB, ON_LAMBDA | {"memoryMiB": 256, "maxConcurrency": 1000})
    assert 256 < len(plan.shards) < 800


def test_suggested_limits_give_the_promised_rounds():
    function = ON_LAMBDA | {"memoryMiB": 256}
    wanted, plan = planned(GPT2_LARGE, function)
    rows = higher_limits(wanted, [plan], estimated(wanted, [plan])["seconds"])
    assert [row["max_concurrency"] for row in rows] == [128, 512]
    for row in rows:
        limit = row.pop("max_concurrency")
        wider, plan = planned(GPT2_LARGE, function | {"maxConcurrency": limit})
        assert row == estimated(wider, [plan])
        assert row["shards"] == len(plan.shards)


@pytest.mark.parametrize(
    ("size", "function", "limits"),
    [(RESNET, {}, []), (FIVE_GB, {"shards": 16}, []), (FIVE_GB, {"shards": 64}, [128])],
)
def test_only_limits_that_gain_are_suggested(size, function, limits):
    wanted, plan = planned(size, ON_LAMBDA | function)
    rows = higher_limits(wanted, [plan], estimated(wanted, [plan])["seconds"])
    assert [row["max_concurrency"] for row in rows] == limits


@pytest.mark.parametrize(
    ("function", "shards"),
    [({}, 16), (ON_LAMBDA | {"shards": 4}, 4), (ON_LAMBDA | {"maxConcurrency": 1}, 1)],
)
def test_settings_and_free_requests_decide_otherwise(function, shards):
    wanted, plan = planned(RESNET, function)
    assert shard_count(plan, wanted) == shards


def test_each_pass_has_its_own_count():
    wanted, plan = planned(RESNET, ON_LAMBDA, aggregation=KRUM, **TWENTY)
    measuring, copying = (len(one.shards) for one in expected(plan, wanted))
    assert measuring > copying


def test_shards_are_not_merged_into_large_tasks():
    wanted, plan = planned(8_000_000, ON_LAMBDA, extents=10_000)
    assert shard_count(plan, wanted) == 16


def test_smallest_function_uploads_vgg_in_few_parts():
    found = estimate(Work(VGG, 8_000, 20), 128, 4, 4)
    assert found.sizing.part_bytes * 12 >= VGG
    assert (found.sizing.is_streamed, found.sizing.prefetch) == (True, 2)

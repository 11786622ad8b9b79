"""Which invocations get a second part buffer, and how a round goes on without it."""

from dataclasses import replace

import pytest
from support.custom_rounds import custom_spec, write_method
from support.inline_platform import InlinePlatform
from support.patch_kit import BASE, STATE, fill, patch_spec
from support.round_kit import Clock, make_round, run

from gradsharding._coordinator.planning.sizing.memory import memory_for
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    OutOfMemory,
    StoreFailed,
    TimedOut,
)
from gradsharding._coordinator.platforms.outdated import ReleaseCheck
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._tools.custom_methods.method_file import declare
from gradsharding._tools.plans.preview import preview

MIN_PART = 1024


@pytest.fixture(autouse=True)
def updates(bucket):
    bucket.store.min_part = MIN_PART
    fill(bucket, rows=301)


def finish(bucket, script=None, patch="Int1", **changes):
    """Return the finished round and the tuning of each task."""
    wanted = patch_spec(patch=patch, **{"function_shards": 1, **changes})
    platform = InlinePlatform(bucket.origin, script)
    finished = run(make_round(bucket, clock=Clock(step=1.0), wait=False, spec=wanted), platform)
    return finished, [task.tuning for task in platform.tasks]


def fail_first(error):
    def script(_task, number):
        if number == 1:
            raise error

    return script


@pytest.mark.parametrize(
    ("patch", "shards", "expected"), [("Int1", 1, True), ("Int1", 16, False), ("Int4", 1, False)]
)
def test_only_int1_tasks_of_several_parts_get_it(bucket, patch, shards, expected):
    finished, tunings = finish(bucket, patch=patch, function_shards=shards)
    assert finished.succeeded, finished
    assert {tuning.has_second_buffer for tuning in tunings} == {expected}


@pytest.mark.parametrize(
    "error", [OutOfMemory("killed"), FunctionFailed("exited"), TimedOut("stopped")], ids=repr
)
def test_retry_drops_it_and_keeps_its_attempts_and_ranges(bucket, error):
    finished, (first, second) = finish(bucket, fail_first(error), function_backoffLimit=1)
    assert finished.succeeded, finished
    assert first.has_second_buffer
    assert second == replace(first, has_second_buffer=False)
    outcomes = [attempt["outcome"] for attempt in finished.document["attempts"]]
    assert outcomes == [type(error).__name__, "Done"]


@pytest.mark.parametrize(
    ("method", "memory_mib", "is_streamed", "block_mib"),
    [
        ("FedAvg", 1769, True, 2),
        ("FedAvg", 1024, True, 8),
        ("FedAvg", 1769, False, 8),
        ("FedMedian", 1769, True, 8),
    ],
)
def test_blocks_are_shortened_only_where_the_link_is_the_limit(
    bucket, method, memory_mib, is_streamed, block_mib
):
    wanted = patch_spec(method, "Int1", function_shards=1, aggregation_weighting="Uniform")
    round_ = make_round(bucket, wait=False, spec=wanted)
    steps = (round_.reconcile(Calls()) for _ in range(5))
    plan = next(step.plan for step in steps if step.plan)
    planned = replace(plan.sizing, range_bytes=8 << 20, is_streamed=is_streamed)
    expected = replace(planned, range_bytes=block_mib << 20, has_second_buffer=True)
    assert plan.with_second_buffer(planned, memory_mib) == expected


def test_it_never_takes_the_safety_margin(bucket):
    round_ = make_round(bucket, wait=False, spec=patch_spec(patch="Int1", function_shards=1))
    steps = (round_.reconcile(Calls()) for _ in range(5))
    plan = next(step.plan for step in steps if step.plan)
    planned = replace(plan.sizing, part_bytes=64 << 20)
    doubled = replace(planned, has_second_buffer=True)
    peak = plan.tasks.footprint(plan.task_bytes).predict_peak(doubled)
    enough_mib = memory_for(peak)
    tight_mib = enough_mib - 1
    assert peak < tight_mib << 20, "only the margin may be missing"
    assert plan.with_second_buffer(planned, tight_mib) == planned
    assert plan.with_second_buffer(planned, enough_mib) == doubled


def test_retry_after_a_store_failure_keeps_it(bucket):
    _, tunings = finish(bucket, fail_first(StoreFailed("unreachable")))
    assert [tuning.has_second_buffer for tuning in tunings] == [True, True]


def test_reducer_that_rejects_its_task_is_outdated(bucket):
    def reject(task, _number):
        ReleaseCheck("the function", "Update it.").rejected(task.to_json(), "unknown field")

    finished, tunings = finish(bucket, reject)
    assert finished.reason == "FunctionOutdated"
    assert [tuning.has_second_buffer for tuning in tunings] == [True]


def test_custom_method_keeps_the_spare_memory(bucket, tmp_path):
    path = write_method(tmp_path, "def method(deltas, shares):\n    return shares @ deltas\n")
    changes = {"output_statePrefix": STATE, "function_shards": 1}
    function = declare(path, {}).function
    custom = custom_spec(function, {"base": {"key": BASE}}, output_patch="Int1", **changes)

    def planned(wanted):
        return preview(wanted, bucket, bucket, tuning=Tuning(min_part=MIN_PART))["function"]

    assert planned(patch_spec(patch="Int1", **changes))["has_second_buffer"]
    assert "has_second_buffer" not in planned(custom)

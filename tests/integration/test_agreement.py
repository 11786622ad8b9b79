"""Over random rounds, every plan is runnable and every suggested fix yields a plan."""

import random
import re
from dataclasses import replace

import pytest
from support.round_kit import spec
from support.sweeps import soak

from gradsharding._coordinator.execution.task_builder import clip, overlapping
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._coordinator.planning.planner import (
    PlanRequest,
    first_plan,
    next_plan,
    shard_count,
)
from gradsharding._coordinator.planning.sizing import memory, refusal
from gradsharding._coordinator.planning.sizing.pace import sure_rate
from gradsharding._coordinator.planning.sizing.task_size import MAX_TASK_BYTES
from gradsharding.api.platforms import KNATIVE, LAMBDA, declared
from gradsharding.errors import RoundFailed
from gradsharding_reducer.task import Extent

ADVICE = re.compile(r"spec\.function\.(\w+)(?: is \d+: set it)? to (\d+) or more")
FIELDS = {
    "memoryMiB": ("memory_mib", memory.MAX_MEMORY_MIB),
    "timeoutSeconds": ("timeout_seconds", memory.MAX_TIMEOUT_SECONDS),
    "shards": ("shards", memory.MAX_SHARDS),
}
BASE = spec()
ONE_PIECE = (Extent(0, 1, 0, 800),)
"""The extents of an update in canonical order. Only their number affects task size."""

CROWD = [
    Participant(f"u/{i}.safetensors", f"{i:032x}", None, 1 + i, ONE_PIECE) for i in range(10_000)
]
PLAN = first_plan(BASE, PlanRequest("u" * 36, TensorLayout.of([("t", "F32", (1,))]), CROWD[:1]))
"""Each random round is planned as a revision of this, which skips computing a spec digest."""


def log_uniform(rng, low, high):
    return round(low * (high / low) ** rng.random())


def random_layout(rng):
    size = (
        log_uniform(rng, 1, 1 << 32) if rng.random() < 0.996 else log_uniform(rng, 1 << 32, 1 << 47)
    )
    tensors = log_uniform(rng, 1, 12) if rng.random() < 0.999 else log_uniform(rng, 12, 20_000)
    name = "x" * rng.choice((1, 40, 40, 9_000 if tensors < 50 else 90))
    large = max(1, size // tensors // 4)
    return TensorLayout.of(
        (
            f"{name}{i}",
            rng.choice(("F32", "F32", "I64", "F16")),
            (rng.choice((1, large, 2 * large)),),
        )
        for i in range(tensors)
    )


def scattered(layout):
    """Return extents that store the tensors in reverse order."""
    return tuple(
        Extent(t.start, t.end - t.start, 0, 800 + layout.size - t.end) for t in layout.tensors
    )


def random_round(rng):
    layout = random_layout(rng)
    sources = log_uniform(rng, 1, 200) if rng.random() < 0.995 else log_uniform(rng, 200, 10_000)
    unordered = sources * len(layout.tensors) < 1_000 and rng.random() < 0.3
    people = CROWD[:sources]
    if unordered:
        pieces = scattered(layout)
        people = [replace(one, extents=pieces) if i % 2 else one for i, one in enumerate(people)]
    platform = rng.choice((KNATIVE, LAMBDA))
    function = replace(
        BASE.function,
        platform=platform.name,
        memory_mib=log_uniform(rng, platform.capabilities.memory_mib[0], 1024),
        timeout_seconds=log_uniform(rng, 10, 900),
        shards=rng.choice((None, log_uniform(rng, 1, 1000))),
        max_concurrency=log_uniform(rng, 1, 1000),
    )
    return layout, people, function


def planned(layout, people, function):
    start = replace(PLAN, layout=layout, participants=people)
    return next_plan(start, replace(BASE, function=function), [])


def advised(function, message):
    """Apply the values that an error message suggests."""
    changes = {}
    for name, value in ADVICE.findall(message):
        field, most = FIELDS[name]
        assert int(value) <= most, message
        changes[field] = int(value)
    assert changes, message
    return replace(function, **changes)


def assert_runnable(plan, function):
    assert plan.fitted(function.memory_mib) == plan.sizing
    assert len(plan.parts) <= memory.MAX_PARTS
    assert (plan.parts[0].start, plan.parts[-1].end) == (0, plan.layout.size)
    assert all(size >= memory.MIN_PART for size in plan.model_file(1).sizes[:-1])
    assert len(plan.shards) <= (function.shards or function.max_concurrency)
    read = (
        max(part.end - part.start for part in plan.parts) - 8
    )  # a border moves up to the next element
    rate = sure_rate(function.memory_mib, declared(function.platform).capabilities)
    assert len(plan.participants) * read / rate < function.timeout_seconds / 2
    most = plan.tasks.at_most(shard_count(plan, replace(BASE, function=function)))
    assert plan.task_bytes <= most.memory_bytes
    assert most.json_bytes <= MAX_TASK_BYTES


def assert_no_remedy(failure):
    assert re.search(r"maximum spec\.function\.\w+ \(\d+\).*: .", failure.message)
    assert not ADVICE.search(failure.message)


@pytest.mark.parametrize(("seed", "rounds"), [(0, 1_500), *(soak(n, 5_000) for n in range(20))])
def test_plans_are_runnable_and_suggested_fixes_work(seed, rounds):
    rng = random.Random(seed)
    refused = 0
    for _ in range(rounds):
        layout, people, function = random_round(rng)
        try:
            plan = planned(layout, people, function)
        except refusal.NoRemedy as failure:
            if "S3 accepts at most 5 GiB" in failure.message:  # the store's limit, not a setting's
                assert layout.size > memory.MAX_PARTS * memory.MAX_PART * 0.99
                continue
            assert_no_remedy(failure)
            most = replace(
                function,
                memory_mib=memory.MAX_MEMORY_MIB,
                timeout_seconds=memory.MAX_TIMEOUT_SECONDS,
            )
            with pytest.raises(refusal.NoRemedy):
                planned(layout, people, most)
            continue
        except RoundFailed as failure:
            refused += 1
            function = advised(function, failure.message)
            plan = planned(layout, people, function)
        assert_runnable(plan, function)
    assert refused > 20


def test_estimated_load_matches_tasks():
    rng = random.Random(5)
    seen = 0
    while seen < 200:
        layout, people, function = random_round(rng)
        if layout.size > 4 << 30 or len(people) > 30:
            continue
        function = replace(function, memory_mib=1024, timeout_seconds=900)
        try:
            plan = planned(layout, people, function)
        except RoundFailed:
            continue
        seen += 1
        borders = [
            (plan.parts[first - 1].start, plan.parts[last - 1].end) for first, last in plan.shards
        ]
        load = plan.tasks.heaviest(borders, [last - first + 1 for first, last in plan.shards])
        assert load.runs == max(len(overlapping(layout.runs, *shard)) for shard in borders)
        held = max(
            sum(len(clip(p.extents, *shard)) if p.extents is not ONE_PIECE else 1 for p in people)
            for shard in borders
        )
        assert load.extents == held
        bound = plan.tasks.at_most(shard_count(plan, replace(BASE, function=function)))
        assert all(most >= real for most, real in zip(bound, load, strict=True))


def test_oversized_task_suggests_working_shard_count():
    layout = TensorLayout.of((f"t{i}", "F32", (40_000,)) for i in range(8_000))
    pieces = scattered(layout)
    people = [replace(one, extents=pieces) for one in CROWD[:60]]
    function = replace(BASE.function, memory_mib=96, timeout_seconds=300, shards=1)
    with pytest.raises(RoundFailed, match=r"480000 extents.*spec\.function\.shards") as no:
        planned(layout, people, function)
    assert no.value.reason == "TaskTooLarge"
    fixed = advised(function, no.value.message)
    assert fixed.shards > 1
    assert fixed.memory_mib > 96  # the same message suggests this too
    assert_runnable(planned(layout, people, fixed), fixed)


def test_temporary_files_are_not_suggested_for_parts_that_s3_rejects():
    layout = TensorLayout.of([("t", "F32", (90 * 2**40 // 4,))])
    function = replace(BASE.function, memory_mib=128, timeout_seconds=300)
    with pytest.raises(refusal.NoRemedy) as refused:
        planned(layout, CROWD[:1], function)
    assert refused.value.reason == "ModelTooLarge"
    assert_no_remedy(refused.value)

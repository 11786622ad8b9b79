"""Partitioning into parts and shards, and the stored form of a plan."""

import dataclasses
import hashlib
import json
from itertools import pairwise

import pytest
import safetensors.numpy
from counted import Counted
from hypothesis import given
from hypothesis import strategies as st
from support.round_kit import PREFIX, spec, tensors, upload

from gradsharding._coordinator.execution.task_budget import budget
from gradsharding._coordinator.execution.task_builder import clip, overlapping
from gradsharding._coordinator.planning.inputs.layout import Selection, TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant, UpdateObject
from gradsharding._coordinator.planning.outputs.base_model import (
    BaseModelPlan,
    PinnedInput,
    StateVector,
)
from gradsharding._coordinator.planning.outputs.parts import assign_parts, cut
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.planner import PlanRequest, first_plan, next_plan
from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._shared.store.s3 import s3_bucket as s3
from gradsharding.errors import RoundFailed
from gradsharding_reducer.task import DTYPES, ContractError, Extent, Run


@st.composite
def layouts(draw):
    runs, at = [], 0
    for dtype, count in draw(
        st.lists(st.tuples(st.sampled_from(sorted(DTYPES)), st.integers(1, 200)), max_size=8)
    ):
        runs.append(Run(dtype, at, at + count * DTYPES[dtype]))
        at = runs[-1].end
    return runs, at


@given(layouts(), st.integers(0, 400), st.integers(8, 500))
def test_parts_cover_data_on_element_boundaries(layout, header, part_bytes):
    runs, size = layout
    parts = cut(runs, size, header, part_bytes)
    assert [part.number for part in parts] == list(range(1, len(parts) + 1))
    assert (parts[0].start, parts[-1].end) == (0, size)
    for a, b in pairwise(parts):
        assert a.end == b.start
    for part in parts[:-1]:
        body = part.end - part.start + (header if part.number == 1 else 0)
        assert part_bytes <= body < part_bytes + 8 + (header if header * 2 > part_bytes else 0)
        run = next(run for run in runs if run.start <= part.end <= run.end)
        assert (part.end - run.start) % DTYPES[run.dtype] == 0


@given(st.integers(1, 10_000), st.integers(1, 1000))
def test_shards_are_contiguous_and_even(parts, shards):
    assigned = assign_parts(parts, shards)
    assert len(assigned) == min(parts, shards)
    assert (assigned[0][0], assigned[-1][1]) == (1, parts)
    assert all(b[0] == a[1] + 1 for a, b in pairwise(assigned))
    sizes = {last - first + 1 for first, last in assigned}
    assert max(sizes) - min(sizes) <= 1


def test_clip_keeps_what_a_shard_needs():
    extents = (Extent(0, 100, 0, 1000), Extent(100, 50, 0, 200), Extent(150, 50, 0, 5000))
    assert clip(extents, 90, 160) == (
        Extent(90, 10, 0, 1090),
        Extent(100, 50, 0, 200),
        Extent(150, 10, 0, 5000),
    )
    assert clip(extents, 0, 0) == ()


def test_task_building_is_not_quadratic():
    runs = Counted(Run(("U8", "BOOL")[i % 2], 10 * i, 10 * i + 10) for i in range(6_000))
    extents = Counted(Extent(run.start, 10, 0, 60_000 - run.start) for run in runs)
    runs.looks = 0
    for start in range(0, 60_000, 200):
        assert clip(extents, start + 5, start + 205)[0] == Extent(start + 5, 5, 0, 60_005 - start)
        assert overlapping(runs, start + 5, start + 205)[0].start == start
        assert overlapping(runs, start, start + 200)[-1].end == start + 200
    looks = 300 * 2 * len(runs).bit_length()  # runs x shards would be 1,800,000
    assert runs.looks < 3 * len(runs) + 2 * looks
    assert extents.looks < 3 * len(extents) + looks


@pytest.mark.parametrize(("timeout", "left"), [(10, 5.0), (60, 54.0), (300, 270.0), (900, 810.0)])
def test_budget_reserves_time_for_response(timeout, left):
    assert budget(timeout) == left


@pytest.fixture
def plan(bucket):
    for i in range(3):
        upload(bucket, f"{i}.safetensors", tensors(i), 10 + i)
    collected = Collector(bucket, PREFIX, "NumExamples").collect()
    return dataclasses.replace(propose(spec(), "uid-1", collected), upload="upload-1")


def test_stored_form_round_trips(plan):
    assert Plan.from_json(plan.to_json()) == plan
    assert plan.digest == hashlib.sha256(plan.to_json()).hexdigest()


def test_a_plan_holds_no_bucket_endpoint_or_url(plan):
    text = plan.to_json().decode()
    assert "federation" not in text
    assert "http" not in text


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"version": 2}, "version 2"),
        ({"method": {"name": "Mode", "parameters": {}}}, "method 'Mode'"),
        ({"surprise": 1}, "fields"),
        ({"outputs": []}, "ValueError"),
        ({"participants": 7}, "TypeError"),
    ],
)
def test_from_json_rejects_unsupported_plan(plan, change, words):
    document = json.loads(plan.to_json()) | change
    with pytest.raises(ContractError, match=words):
        Plan.from_json(json.dumps(document).encode())


def test_header_is_readable_by_the_library_and_names_the_plan(plan):
    header = plan.header(plan.model_file(1))
    assert len(header) == plan.header_length
    body = header + bytes(plan.layout.size)
    assert sorted(safetensors.numpy.load(body)) == sorted(tensors(0))
    metadata = json.loads(header[8:])["__metadata__"]
    assert metadata["gradsharding.plan"] == f"uid-1/1/{plan.digest}"
    assert metadata["gradsharding.num_examples"] == "33"


def test_next_plan_keeps_layout_and_counts_lost_uploads(plan):
    from gradsharding._coordinator.planning.inputs.participant import ExcludedUpdate

    dropped = ExcludedUpdate(plan.participants[1].key, "x", "because")
    following = next_plan(plan, spec(), [dropped])
    assert [p.weight for p in following.participants] == [10, 12]
    assert (following.revision, following.excluded, following.uploads_lost) == (2, (dropped,), 0)
    assert following.layout == plan.layout
    assert next_plan(following, spec(), []).uploads_lost == 1


def test_rejects_oversized_task(plan):
    crowd = dataclasses.replace(plan, participants=plan.participants * 10_000)
    with pytest.raises(RoundFailed, match="30000 updates"):
        next_plan(crowd, spec(), [])


def test_rejects_oversized_plan(plan):
    assert Tuning().max_plan_bytes < s3.MAX_SMALL_OBJECT
    with pytest.raises(RoundFailed, match=r"plan .*limit.*\b3 updates") as error:
        next_plan(plan, spec(), [], Tuning(max_plan_bytes=len(plan.to_json()) // 2))
    assert error.value.reason == "TaskTooLarge"


def test_sizing_is_stored(plan):
    assert isinstance(Plan.from_json(plan.to_json()).sizing, Sizing)


def frozen_between_trained(memory_mib, tuning=DEFAULT):
    """Plan FedAdam for two trained layers of 8 MB with 100 MB of frozen weights between them."""
    sizes = {"first": 2_000_000, "frozen": 25_000_000, "last": 2_000_000}
    whole = TensorLayout.of((name, "F32", (count,)) for name, count in sizes.items())
    layout = whole.taking(Selection(exclude=["frozen"]))
    base = PinnedInput(UpdateObject("b.safetensors", "b", None), (Extent(0, whole.size, 0, 100),))
    vectors = [StateVector(name, None, f"s/{name}", "", 0) for name in ("momentum", "variance")]
    extents = tuple(Extent(run.start, run.end - run.start, 0, run.start) for run in layout.runs)
    return first_plan(
        spec(
            aggregation={"method": "FedAdam", "base": {"key": "b.safetensors"}},
            output_statePrefix="s/",
            updates_tensors={"exclude": ["frozen"]},
            function_memoryMiB=memory_mib,
        ),
        PlanRequest(
            "uid-1",
            layout,
            [Participant(f"{i}.safetensors", "e", None, 1, extents) for i in range(5)],
            base_model=BaseModelPlan("Weights", base, tuple(vectors)),
        ),
        tuning,
    )


def test_frozen_layers_increase_required_memory():
    plan = frozen_between_trained(256)
    longest = max(part.end - part.start for part in plan.parts)
    assert longest > 100_000_000
    assert plan.fitted(256) == plan.sizing
    assert plan.sizing.part_bytes * plan.tasks.bodies > longest
    assert Plan.from_json(plan.to_json()) == plan
    with pytest.raises(
        RoundFailed, match=r"unselected.*spec\.function\.memoryMiB\D+256$"
    ) as caught:
        frozen_between_trained(128, Tuning(allows_files=False))
    assert caught.value.reason == "MethodNeedsMemory"
    assert frozen_between_trained(128).sizing.has_parts_in_files

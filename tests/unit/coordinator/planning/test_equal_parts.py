"""Plans of models of real size have equal parts wherever their layout allows that."""

import pytest
from support.round_kit import spec

from gradsharding._coordinator.planning.equal_parts import are_equal, part_sizes
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant, UpdateObject
from gradsharding._coordinator.planning.outputs.base_model import (
    BaseModelPlan,
    PinnedInput,
    StateVector,
)
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.planner import PlanRequest, first_plan, next_plan
from gradsharding_reducer.task import WEIGHTS, Extent

MIN_PART = 5 << 20
LAMBDA = {"platform": "Lambda", "lambda": {"functionName": "gradsharding-reducer"}}


def plan_of(tensors, copied=(), **function):
    layout = TensorLayout(TensorLayout.of(tensors).tensors, frozenset(copied))
    extents = (Extent(0, layout.size, 0, 8),)
    clients = [Participant(str(i), "e", None, 1, extents) for i in range(3)]
    base = PinnedInput(UpdateObject("base", "e", None), extents)
    vectors = tuple(StateVector(name, None, name, "", 0) for name in ("momentum", "variance"))
    wanted = spec(
        aggregation={"method": "FedAdam", "base": {"key": "base.safetensors"}},
        output_statePrefix="state/",
        function={"memoryMiB": 512, **function},
    )
    base_model = BaseModelPlan(WEIGHTS, base, vectors)
    return wanted, first_plan(wanted, PlanRequest("uid", layout, clients, base_model=base_model))


@pytest.mark.parametrize("dtype", ["F16", "F32", "F64"])
@pytest.mark.parametrize("platform", [{}, LAMBDA], ids=["Knative", "Lambda"])
@pytest.mark.parametrize("shards", [1, 2, 7])
@pytest.mark.parametrize("elements", [1_400_003, 2_700_001, 11_689_513, 81_912_577])
def test_model_and_state_have_equal_parts(dtype, platform, shards, elements):
    counters = [(f"n{i}", "I64", ()) for i in range(20)]
    wanted, first = plan_of([*counters, ("w", dtype, (elements,))], shards=shards, **platform)
    for plan in (first, next_plan(first, wanted, ())):
        for key, sizes in part_sizes(plan).items():
            assert are_equal(sizes), (key, sizes)
            assert min(sizes[:-1], default=MIN_PART) >= MIN_PART
        stored = Plan.from_json(plan.to_json())
        lengths = [plan.header_length, *(vector.header_length for vector in plan.vectors)]
        assert [len(stored.header(output)) for output in stored.outputs] == lengths


def test_copied_tensors_may_follow_the_last_run():
    _, plan = plan_of([("a", "F32", (20_000_000,)), ("b", "F32", (8_000_000,))], ["b"], shards=4)
    assert plan.parts[-1].end == plan.layout.size


def test_statistics_count_towards_task_size():
    names = ("weight", "running_var")
    _, plan = plan_of((f"{i}.{name}", "F32", (64,)) for i in range(500) for name in names)
    assert len(plan.layout.runs) == 1
    assert plan.tasks.at_most(1).runs == len(plan.treated.treatments) == 1000


def test_mixed_float_widths_keep_unequal_parts():
    _, plan = plan_of([("a", "F32", (20_000_000,)), ("b", "F16", (40_000_000,))], shards=4)
    assert not are_equal(part_sizes(plan)["momentum"])
    assert plan == plan.with_header_lengths()


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [([7], True), ([7, 7, 7], True), ([7, 7, 1], True), ([7, 8], False), ([7, 6, 1], False)],
)
def test_last_part_may_only_be_smaller(sizes, expected):
    assert are_equal(sizes) is expected

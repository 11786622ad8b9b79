"""Each output of a plan states its kind, key, layout and parts."""

from support.round_kit import spec

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant, UpdateObject
from gradsharding._coordinator.planning.outputs.base_model import (
    BaseModelPlan,
    PatchOutput,
    PinnedInput,
    StateVector,
)
from gradsharding._coordinator.planning.outputs.split import OutputFile
from gradsharding._coordinator.planning.planner import PlanRequest, first_plan
from gradsharding_reducer.task import DELTAS, Extent, OutputKind

LAYOUT = TensorLayout.of([("a", "F16", (12_000_000,)), ("b", "F16", (9_000_000,))])
EXTENTS = (Extent(0, LAYOUT.size, 0, 8),)
CLIENTS = [Participant(str(i), "e", None, 1, EXTENTS) for i in range(3)]


def assert_parts_hold_header_and_layout(plan):
    for output in plan.outputs:
        assert sum(output.sizes) == len(plan.header(output)) + output.layout.size, output.key


def test_model_state_and_patch_share_part_numbers():
    pinned = PinnedInput(UpdateObject("base", "e", None), EXTENTS)
    vectors = (StateVector("residual", None, "r"),)
    base = BaseModelPlan(DELTAS, pinned, vectors, PatchOutput("int8", "p"))
    wanted = spec(function_memoryMiB=512)
    plan = first_plan(wanted, PlanRequest("uid", LAYOUT, CLIENTS, base_model=base))
    assert [(output.kind, output.key, output.number) for output in plan.outputs] == [
        (OutputKind.MODEL, plan.output_key, 0),
        (OutputKind.STATE, "r", 1),
        (OutputKind.PATCH, "p", 2),
    ]
    assert len(plan.parts) > 1
    for output in plan.outputs:
        assert [part.number for part in output.parts] == [part.number for part in plan.parts]
    assert_parts_hold_header_and_layout(plan)


def test_model_files_divide_the_parts():
    split = (OutputFile("one", 1), OutputFile("two", 1))
    plan = first_plan(spec(), PlanRequest("uid", LAYOUT, CLIENTS, split=split))
    one, two = plan.outputs
    assert (one.number, two.number) == (0, 0)
    assert one.parts + two.parts == plan.parts
    first = len(one.parts) + 1
    assert plan.model_file(first) is two
    assert two.parts_between(first, first) == two.parts[:1]
    assert_parts_hold_header_and_layout(plan)

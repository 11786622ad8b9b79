"""The parts of whole plans, for stores that allow only 1,000 per upload."""

import pytest
from support import split_rounds
from support.round_kit import spec

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._coordinator.planning.outputs.split import OutputFile
from gradsharding._coordinator.planning.planner import PlanRequest, first_plan
from gradsharding._coordinator.planning.sizing.sizes import PREFERRED_PART
from gradsharding._shared.transfer_sizes import PORTABLE_PARTS
from gradsharding_reducer.task import Extent

ELEMENTS_PER_GB = 250_000_000
LAMBDA = {"platform": "Lambda", "lambda": {"functionName": "gradsharding-reducer"}}


def plan_of(files_gb, **function):
    """Plan an output with files of these sizes, for functions of 256 MiB."""
    tensors = [(f"w{i}", "F32", (gb * ELEMENTS_PER_GB,)) for i, gb in enumerate(files_gb)]
    layout = TensorLayout.of(tensors)
    extents = (Extent(0, layout.size, 0, 8),)
    sites = [Participant(name, "etag", None, 1, extents) for name in "abc"]
    function = {"memoryMiB": 256, **function}
    if len(files_gb) == 1:
        return first_plan(spec(function=function), PlanRequest("uid", layout, sites))
    files = tuple(OutputFile(f"{name}.safetensors", 1) for name, _, _ in tensors)
    request = PlanRequest("uid", layout, sites, split=files)
    return first_plan(split_rounds.asked(function=function), request)


@pytest.mark.parametrize("platform", [{}, LAMBDA], ids=["Knative", "Lambda"])
@pytest.mark.parametrize(
    ("files_gb", "shards"),
    [([9], 4), ([28], 600), ([1, 27], 4), ([50, 50, 40], 4), ([10] * 3, 1200)],
    ids=str,
)
def test_each_upload_stays_within_portable_parts(files_gb, shards, platform):
    plan = plan_of(files_gb, shards=shards, **platform)
    assert max(len(output.parts) for output in plan.outputs) <= PORTABLE_PARTS


def test_parts_of_small_files_are_not_merged():
    plan = plan_of([4] * 4, shards=4)
    assert len(plan.parts) > PORTABLE_PARTS
    assert plan.sizing.part_bytes <= PREFERRED_PART

"""Every model fits functions of 128 MiB, and only those that must use temporary files."""

import re
from dataclasses import replace
from functools import cache
from itertools import product

import pytest
from support import real_models
from support.real_plans import LAMBDA, assert_valid_parts, clients, planned, real_model, tasks_of
from support.sweeps import soak

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant, UpdateObject
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import Extent

IN_MEMORY = Tuning(allows_files=False)
PLATFORMS = {"Knative": {}, "Lambda": LAMBDA}
# With 20 sites on Knative, for each of ROUNDS.
DISK_MIB = {
    "llama_70b": [0, 0, 68, 0, 219],
    "llama_405b": [78, 233, 388, 272, 239],
    "deepseek_v3": [131, 395, 656, 472, 417],
    "kimi_k2": [196, 592, 984, 708, 626],
}
ROUNDS = [
    ("FedAvg", None),
    ("FedAvgM", None),
    ("FedAdam", None),
    ("FedAvg", "Int8"),
    ("FedAvg", "Int1"),
]
QUICK_CELLS = [("llama_70b", *one) for one in ROUNDS] + [
    ("llama_405b", "FedAvg", None),
    ("llama_405b", "FedAvg", "Int1"),
    ("kimi_k2", "FedAdam", None),
]
CELLS = [(model, *one) for model in DISK_MIB for one in ROUNDS]


@cache
def checkpoint(name):
    """Return a model's layout, and an update that has its files."""
    model = getattr(real_models, name)()
    layout = TensorLayout.of((tensor, "BF16", shape) for tensor, shape in model.layout.tensors)
    extents = []
    start = 0
    for number, header in enumerate(model.files.values()):
        extents.append(Extent(start, real_models.data_bytes(header), number, 8))
        start += extents[-1].length
    files = tuple(UpdateObject(f"round-1/site/{file}", "e", None) for file in model.files)
    return layout, Participant("", "e", None, 1, tuple(extents), files=files)


def plan_in_128_mib(layout, participants, patch, method, tuning=DEFAULT, **function):
    aggregation = {"method": method}
    function = {"memoryMiB": 128, **function}
    _, [plan] = planned(layout, participants, patch, aggregation, tuning, **function)
    return plan


def assert_runs_in_128_mib(plan):
    sizing = plan.fitted(128)
    assert plan.tasks.footprint(plan.task_bytes).predict_peak(sizing) <= memory.usable(128)
    assert_valid_parts(plan, memory.MIN_PART)
    assert len(plan.parts) <= memory.MAX_PARTS
    assert Plan.from_json(plan.to_json()).sizing == plan.sizing
    [task] = tasks_of(plan, 0)
    assert task.tuning.has_parts_in_files == plan.sizing.has_parts_in_files


@pytest.mark.parametrize(
    ("sites", "platform"), [(20, "Knative"), soak(2, "Knative"), soak(20, "Lambda")]
)
@pytest.mark.parametrize(
    ("model", "method", "patch"), [cell if cell in QUICK_CELLS else soak(*cell) for cell in CELLS]
)
def test_largest_models_fit_128_mib(model, method, patch, sites, platform):
    layout, update = checkpoint(model)
    participants = [replace(update, key=f"{number:04}") for number in range(sites)]
    if patch:
        participants = clients(layout, sites, patch.lower())
    function = {"timeoutSeconds": 900, **PLATFORMS[platform]}
    plan = plan_in_128_mib(layout, participants, patch, method, **function)
    assert_runs_in_128_mib(plan)
    if (sites, platform) == (20, "Knative"):
        assert plan.disk_mib(128) == DISK_MIB[model][ROUNDS.index((method, patch))]


@pytest.mark.parametrize("platform", PLATFORMS)
@pytest.mark.parametrize("method", ["FedAvg", "FedAvgM", "FedAdam"])
def test_every_patch_of_vgg16_fits_128_mib(method, platform):
    for dtype, patch in product(["F32", "BF16"], ["Int8", "Int4", "Int1"]):
        layout = real_model("VGG-16", dtype)
        arguments = (layout, clients(layout, 20, patch.lower()), patch, method)
        function = {"timeoutSeconds": 900, **PLATFORMS[platform]}
        plan = plan_in_128_mib(*arguments, **function)
        assert_runs_in_128_mib(plan)
        if plan.sizing.has_parts_in_files:
            with pytest.raises(RoundFailed):
                plan_in_128_mib(*arguments, IN_MEMORY, **function)
        else:
            assert plan.digest == plan_in_128_mib(*arguments, IN_MEMORY, **function).digest


def int1_with_adam(**function):
    layout = real_model("VGG-16", "F32")
    return plan_in_128_mib(layout, clients(layout, 20, "int1"), "Int1", "FedAdam", **function)


def test_more_memory_frees_a_planned_round_from_the_disk():
    plan = int1_with_adam()
    assert (plan.disk_mib(128), plan.memory_mib_without_files) == (432, 592)
    assert plan.disk_mib(520) == 432
    assert plan.disk_mib(528) == 0
    assert not plan.fitted(528).has_parts_in_files


def test_advised_memory_keeps_the_reads_long():
    plan = int1_with_adam()
    assert plan.fitted(plan.memory_mib_without_files).range_bytes == plan.sizing.range_bytes


def test_less_memory_does_not_move_a_planned_round_to_the_disk():
    """Such a round is planned again, which may find shorter parts."""
    assert int1_with_adam(memoryMiB=528).fitted(128) is None


def test_parts_in_files_get_no_second_buffer():
    plan = int1_with_adam(memoryMiB=500)
    assert not plan.with_second_buffer(plan.sizing, 500).has_second_buffer


def test_failure_names_the_timeout_that_allows_files():
    with pytest.raises(RoundFailed) as raised:
        int1_with_adam(timeoutSeconds=30)
    assert raised.value.reason == Reason.METHOD_NEEDS_MEMORY
    assert "set it to 528 " in raised.value.message
    needed = int(re.search(r"files, .*timeoutSeconds to (\d+)", raised.value.message)[1])
    assert int1_with_adam(timeoutSeconds=needed).sizing.has_parts_in_files
    with pytest.raises(RoundFailed):
        int1_with_adam(timeoutSeconds=needed - 1)


def around_frozen_layers(frozen_bytes, **function):
    """Plan a model whose two trained tensors, which are small, share a part."""
    tensors = [("a", "F32", (1000,)), ("frozen", "U8", (frozen_bytes,)), ("b", "F32", (1000,))]
    layout = TensorLayout.of(tensors)
    return plan_in_128_mib(layout, clients(layout, 2, None), None, "FedAdam", **function)


def test_part_that_spans_frozen_layers_goes_to_a_file():
    plan = around_frozen_layers(500 << 20)
    assert plan.disk_mib(128) == 501
    assert plan.disk_mib(plan.memory_mib_without_files) == 0


def test_part_that_cannot_pass_the_disk_in_time_is_rejected():
    with pytest.raises(RoundFailed) as raised:
        around_frozen_layers(500 << 20, timeoutSeconds=30)
    assert raised.value.reason == Reason.METHOD_NEEDS_MEMORY


@pytest.mark.parametrize("memory_mib", [128, 10_240], ids=["in a file", "in memory"])
def test_part_above_the_limit_of_s3_is_rejected(memory_mib):
    with pytest.raises(RoundFailed, match=r"6\.0 GiB") as raised:
        around_frozen_layers(6 << 30, memoryMiB=memory_mib, timeoutSeconds=900)
    assert raised.value.reason == Reason.MODEL_TOO_LARGE


def test_part_just_below_the_limit_of_s3_fits_in_memory():
    plan = around_frozen_layers(memory.MAX_PART - (1 << 20), memoryMiB=10_240, timeoutSeconds=900)
    assert not plan.sizing.has_parts_in_files
    assert memory.MAX_PART - (1 << 20) < max(plan.longest_parts) <= memory.MAX_PART


def test_patch_whose_header_no_site_would_read_is_rejected():
    layout = TensorLayout.of([("x" * (23 << 20), "F32", (5000,))])
    with pytest.raises(RoundFailed, match=r"header of 69\.0 MiB") as raised:
        plan_in_128_mib(layout, clients(layout, 2, "int8"), "Int8", "FedAvg")
    assert raised.value.reason == Reason.MODEL_TOO_LARGE

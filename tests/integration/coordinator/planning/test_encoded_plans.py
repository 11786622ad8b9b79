"""Plans and tasks of rounds with encoded updates and patches, for models of real size."""

import json
import random
import re
from dataclasses import replace
from itertools import product

import pytest
from support.real_plans import (
    LAMBDA,
    assert_valid_parts,
    client,
    clients,
    planned,
    real_model,
    tasks_of,
)
from support.round_kit import OUTPUT
from support.soak_cases import soak_except
from support.sweeps import crossed

from gradsharding._coordinator.planning.equal_parts import part_sizes
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import ExcludedUpdate
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.planner import next_plan, shard_count
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding.errors import RoundFailed
from gradsharding_reducer.methods import built_in
from gradsharding_reducer.task import (
    FLOATS,
    ContractError,
)

IN_MEMORY = Tuning(allows_files=False)
AGGREGATIONS = {
    name: {"method": name, **({} if method.takes_weights else {"weighting": "Uniform"})}
    for name, method in built_in().items()
    if method.takes_base
} | {
    "private FedAdam": {
        "method": "FedAdam",
        "weighting": "Uniform",
        "clipping": {"maxNorm": 1.0},
        "noise": {"multiplier": 1.0},
    }
}


def assert_fits(layout, patch, aggregation, **function):
    participants = clients(layout, 20, patch.lower())
    _, passes = planned(layout, participants, patch, aggregation, **function)
    for plan in passes:
        assert plan.fitted(256) == plan.sizing
    plan = passes[-1]
    assert_valid_parts(plan, memory.MIN_PART)
    held = sum(map(max, part_sizes(plan).values()))
    assert memory.body(plan.sizing.part_bytes, plan.header_length) * plan.tasks.bodies >= held - 1
    return plan


@crossed(model=["VGG-16", "ResNet", "GPT-2", "7B"], dtype=["F32", "BF16"], patch=["Int8", "Int4"])
def test_every_method_fits_256_mib(model, dtype, patch):
    for aggregation in AGGREGATIONS.values():
        assert_fits(real_model(model, dtype), patch, aggregation)


@pytest.mark.parametrize("method", ["FedAdam", "FedMedian", "Bulyan"])
@pytest.mark.parametrize("dtype", ["F32", "BF16"])
def test_int4_fits_256_mib_on_lambda(dtype, method):
    plan = assert_fits(real_model("VGG-16", dtype), "Int4", AGGREGATIONS[method], **LAMBDA)
    assert all(task.server.patch for task in tasks_of(plan))


@pytest.mark.parametrize(
    ("method", "smallest_mib"),
    [
        ("FedAvg", [96, 139, 210, 96, 117, 290]),
        ("FedAvgM", [119, 183, 369, 108, 161, 448]),
        ("FedAdam", [141, 226, 528, 130, 205, 607]),
    ],
)
def test_smallest_memory_without_files(method, smallest_mib):
    rounds = product(["F32", "BF16"], ["Int8", "Int4", "Int1"])
    for (dtype, patch), mib in zip(rounds, smallest_mib, strict=True):
        layout = real_model("VGG-16", dtype)
        updates = clients(layout, 20, patch.lower())
        arguments = (layout, updates, patch, {"method": method}, IN_MEMORY)
        planned(*arguments, memoryMiB=mib)
        if mib > memory.MIN_MEMORY_MIB:
            with pytest.raises(RoundFailed, match=f"set it to {mib} "):
                planned(*arguments, memoryMiB=mib - 1)


def test_mixed_widths_need_no_more_memory_than_f32():
    tensors = [("a", "F32", (30_000_000,)), ("b", "BF16", (30_000_000,)), ("c", "F64", (5000,))]
    assert_fits(TensorLayout.of(tensors), "Int4", {"method": "FedAdam"})


@pytest.mark.parametrize("copied", [(), ["classifier.0.weight"]])
def test_failure_names_sufficient_memory(copied):
    layout = replace(real_model("VGG-16", "F32"), copied=frozenset(copied))
    arguments = (layout, clients(layout, 3, "int4"), "Int4", {"method": "FedAdam"}, IN_MEMORY)
    with pytest.raises(RoundFailed, match=r"patch.*memoryMiB is 128: set it to") as raised:
        planned(*arguments, memoryMiB=128)
    assert raised.value.reason == "MethodNeedsMemory"
    needed = int(re.search(r"set it to (\d+)", str(raised.value))[1])
    planned(*arguments, memoryMiB=needed)
    with pytest.raises(RoundFailed):
        planned(*arguments, memoryMiB=needed - 1)


def test_patch_requires_floats():
    layout = TensorLayout.of([("counts", "I64", (9,))])
    with pytest.raises(RoundFailed, match=r"spec\.output\.patch requires") as raised:
        planned(layout, clients(layout, 2, None), "Int8")
    assert raised.value.reason == "MethodRefusesDtype"


def random_layout(rng):
    tensors = [("first", "F32", (5000,))]
    for number in range(rng.randint(0, 25)):
        name = f"{number}.{rng.choice(['weight', 'weight', 'running_var'])}"
        size = rng.choice([0, 1, 300, 4096, 8192, rng.randint(4096, 40_000)])
        tensors.append((name, rng.choice([*FLOATS, "F32", "I64", "BOOL"]), (size,)))
    rng.shuffle(tensors)
    copied = [name for name, _, _ in tensors if name != "first" and rng.random() < 0.2]
    return TensorLayout(TensorLayout.of(tensors).tensors, frozenset(copied * rng.randint(0, 1)))


@pytest.mark.parametrize("seed", soak_except(range(60), *range(8)))
def test_any_layout_gives_valid_tasks_within_their_bounds(seed):
    rng = random.Random(seed)
    layout, tuning = random_layout(rng), Tuning(min_part=4096)
    encodings = [rng.choice([None, "int8", "int4", "F64", "BF16"]) for _ in range(4)]
    participants = [client(layout, *one, rng.random() < 0.5) for one in enumerate(encodings)]
    patch = rng.choice(["Int8", "Int4", None])
    aggregation = AGGREGATIONS[rng.choice(["FedAvg", "Krum", "FedAdam", "private FedAdam"])]
    shards = rng.choice([1, 3, 50])
    wanted, passes = planned(layout, participants, patch, aggregation, tuning, shards=shards)
    assert_valid_parts(passes[-1], 4096)
    for plan in passes:
        assert Plan.from_json(plan.to_json()) == plan
        bound = plan.tasks.at_most(shard_count(plan, wanted), tuning)
        assert plan.task_bytes <= bound.memory_bytes
        for task in tasks_of(plan):
            own = task.server.patch.spans if task.server and task.server.patch else ()
            assert sum(map(len, task.encodings)) + len(own) <= bound.spans
            assert sum(len(source.extents) for source in task.read) <= bound.extents


def test_stored_plan_lists_each_table_once():
    layout = real_model("ResNet", "F32")
    encodings = ["int4", None, "int8", "int4", "int8"]
    wanted, [plan] = planned(layout, [client(layout, *one) for one in enumerate(encodings)])
    stored = json.loads(plan.to_json())
    assert [row.get("encoding") for row in stored["participants"]] == [0, None, 1, 0, 1]
    assert len(stored["encodings"]) == 2
    drop = [ExcludedUpdate(key, "e", "NaN") for key in ("0000", "0002", "0003", "0004")]
    following = next_plan(plan, wanted, drop)
    assert b"encoding" not in following.to_json()
    assert all(b"encoding" not in task.to_json() for task in tasks_of(following))


@pytest.mark.parametrize(
    ("old", "new"), [(b'"encoding":0', b'"encoding":7'), (b'"patch":"int4"', b'"patch":"int2"')]
)
def test_stored_plan_with_unknown_encoding_is_rejected(old, new):
    layout = real_model("ResNet", "F32")
    _, [plan] = planned(layout, clients(layout, 2, "int4"), "Int4")
    with pytest.raises(ContractError):
        Plan.from_json(plan.to_json().replace(old, new))


def test_measurement_runs_do_not_depend_on_the_patch():
    layout = real_model("ResNet", "F32")
    _, [patched, last] = planned(layout, clients(layout, 5, "int4"), "Int4", AGGREGATIONS["Krum"])
    _, [plain, _] = planned(layout, clients(layout, 5, None), None, AGGREGATIONS["Krum"])
    assert patched.treated == plain.treated != last.treated
    assert patched.uploads == {}
    assert list(last.uploads) == ["state/residual.safetensors", OUTPUT + ".patch", OUTPUT]


def test_bytes_to_read_counts_stored_bytes():
    layout = TensorLayout.of([("w", "F32", (256_000,))])
    participants = [client(layout, *one) for one in enumerate(["int4", "int8", "F64", None])]
    _, [plan] = planned(layout, participants, "Int8")
    base = residual = 1_024_000
    assert plan.bytes_to_read == 132_000 + 260_000 + 2_048_000 + 1_024_000 + base + residual


def test_wider_updates_shorten_blocks_and_fill_ranges():
    layout = TensorLayout.of([("w", "BF16", (50_000_000,))])
    _, [plain] = planned(layout, clients(layout, 3, None), None, AGGREGATIONS["FedMedian"])
    _, [wide] = planned(layout, clients(layout, 3, "F64"), None, AGGREGATIONS["FedMedian"])
    assert (plain.tasks.read_length(4096), plain.tasks.width) == (4096, 2)
    assert (wide.tasks.read_length(4096), wide.tasks.width) == (1024, 4)
    # The prediction limits a slot to the part, which is valid because no range is longer.
    assert wide.sizing.range_bytes <= wide.sizing.part_bytes + 4096


def test_timeout_accounts_for_stored_bytes():
    layout = TensorLayout.of([("w", "F32", (50_000_000,))])

    def needed(encoding):
        with pytest.raises(RoundFailed) as raised:
            planned(layout, clients(layout, 400, encoding), timeoutSeconds=10)
        assert raised.value.reason == "TimeoutTooShort"
        return int(re.search(r"set it to (\d+)", str(raised.value))[1])

    assert needed("F64") == pytest.approx(2 * needed(None), abs=2)
    assert needed("int8") == pytest.approx(needed(None) * 260 / 1024, abs=2)

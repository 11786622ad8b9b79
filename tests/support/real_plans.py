"""Plan rounds of models of real size, without any update in a store."""

import re
import runpy
from dataclasses import replace
from functools import cache
from pathlib import Path

from support.memory_store import MemoryStore
from support.round_kit import OUTPUT, spec

from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.planning.equal_parts import part_sizes
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant, UpdateObject
from gradsharding._coordinator.planning.outputs.base_model import (
    BaseModelPlan,
    PatchOutput,
    PinnedInput,
    StateVector,
    keeps_residual,
    state_layout,
)
from gradsharding._coordinator.planning.planner import PlanRequest, expected, first_plan
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding.formats.metadata.encoding import chosen_encodings
from gradsharding_reducer.task import (
    DELTAS,
    METHODS,
    Extent,
    ReduceTask,
    spans_of,
    stored_bytes,
)

LAMBDA = {"platform": "Lambda", "lambda": {"functionName": "gradsharding-reducer"}}


@cache
def real_model(name, dtype):
    """Return a model's tensors. ResNet has its buffers, and the decoder has F32 norm weights."""
    layouts = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks/harness/layouts.py"))
    shapes = {
        "VGG-16": layouts["vgg16"],
        "ResNet": layouts["resnet18"],
        "GPT-2": layouts["gpt2_large"],
        "7B": lambda: layouts["decoder"](32, 4096, 11_008),
    }[name]().tensors
    tensors = [(one, "F32" if "norm" in one else dtype, shape) for one, shape in shapes]
    for one, shape in shapes:
        if re.search(r"bn\d\.bias$", one):
            tensors += [(one[:-4] + kind, dtype, shape) for kind in ("running_mean", "running_var")]
            tensors.insert(0, (one[:-4] + "num_batches_tracked", "I64", ()))
    return TensorLayout.of(tensors)


def client(layout, number, encoding, is_shuffled=False):
    """Describe an update whose large tensors have an encoding, or none."""
    large = chosen_encodings((t[:3] for t in layout.combined), "int8", ()) if encoding else ()
    rows = [
        (t.dtype, t.start, t.end, encoding if t.name in large else t.dtype) for t in layout.combined
    ]
    is_encoded = any(row[0] != row[3] for row in rows)
    extents, at = [], 0
    for row in rows:
        for span in spans_of([row]):
            length = stored_bytes(span.encoding, span.elements)
            start = at if is_encoded else span.start
            extents.append(Extent(start, length, 0, 8 + at + 9 * len(extents)))
            at += length
    if not is_shuffled and (is_encoded or not layout.copied):
        extents = [Extent(0, at, 0, 8)]
    spans = spans_of(rows) if is_encoded else ()
    return Participant(f"{number:04}", "e", None, 1, tuple(extents), spans=spans)


def clients(layout, count, encoding):
    first = client(layout, 0, encoding)
    return [replace(first, key=f"{number:04}") for number in range(count)]


def planned(layout, participants, patch=None, aggregation=None, tuning=DEFAULT, **function):
    """Return the spec and the plan of each pass, for deltas with a base and a previous state."""
    aggregation = {"method": "FedAvg", **(aggregation or {}), "base": {"key": "base.safetensors"}}
    changes = {"output_patch": patch} if patch else {}
    if patch or METHODS[aggregation["method"]].vectors:
        changes["output_statePrefix"] = "state/"
    wanted = spec(
        aggregation=aggregation,
        updates_content=DELTAS,
        updates_minCount=len(participants),
        updates_maxCount=len(participants),
        function={"memoryMiB": 256, **function},
        **changes,
    )

    def pinned(key, size):
        return PinnedInput(UpdateObject(key, "e", None), (Extent(0, size, 0, 8),))

    vectors = tuple(
        StateVector(name, pinned(name, state_layout(layout).size), key, "", 0)
        for name, key in wanted.state_keys("state/").items()
        if name != "residual" or keeps_residual(patch.lower(), layout)
    )
    output = PatchOutput(patch.lower(), wanted.output.patch_key) if patch else None
    base_model = BaseModelPlan(DELTAS, pinned("base", layout.size), vectors, output)
    first = first_plan(
        wanted, PlanRequest("uid", layout, participants, base_model=base_model), tuning
    )
    return wanted, expected(first, wanted, tuning)


def tasks_of(plan, *shards):
    """Build the tasks of these shards or of all, as the reducer parses and validates them."""
    plan = plan.with_uploads(dict.fromkeys(plan.uploads, "upload"))
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        build = TaskBuilder(Keys(OUTPUT, "uid"), bucket, bucket, 300, 5.0, b"secret" * 8)
        tasks = [
            build(plan, n, plan.shard_parts(n), plan.sizing)
            for n in shards or range(len(plan.shards))
        ]
    return [ReduceTask.from_json(task.to_json()) for task in tasks]


def assert_valid_parts(plan, min_part):
    for key, sizes in part_sizes(plan).items():
        assert min(sizes[:-1], default=min_part) >= min_part, key
    for companion in plan.outputs[1:]:
        first, *rest = companion.sizes
        assert all([first - companion.header_length, *rest]), "a part has no data"
    assert plan.parts[-1].end == plan.layout.size

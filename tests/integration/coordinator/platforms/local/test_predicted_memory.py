"""Compare the planner's memory predictions with real reducers under a kernel cap."""

import asyncio
import hashlib
import itertools
from datetime import timedelta
from functools import partial

import numpy as np
import pytest
from support.encoded_updates import BF16, encoded_update
from support.memory_store import MemoryStore
from support.patch_kit import BASE, patch_spec
from support.round_kit import PREFIX, document, make_round, run, spec
from support.sweeps import soak
from support.tensor_bytes import safetensors_bytes

from gradsharding._coordinator.planning.outputs.parts import cut
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.memory import MIB
from gradsharding._coordinator.planning.sizing.task_size import Tasks
from gradsharding._coordinator.platforms.base import FunctionSpec
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.quantization import quantize
from gradsharding_reducer.task import (
    DTYPES,
    Extent,
    Header,
    Method,
    Outcome,
    Part,
    ReduceTask,
    Run,
    Source,
    SourceObject,
    Tuning,
)

LIFETIME = timedelta(hours=1)
HEADER = b"{}".ljust(1024)
RUNS = 100_000


def cases(*axes, keep):
    """Return every combination of the axes, marking all but those in ``keep`` as soak tests."""
    combinations = list(itertools.product(*axes))
    assert set(keep) <= set(combinations)
    return [
        pytest.param(*values, marks=() if values in keep else pytest.mark.soak)
        for values in combinations
    ]


def alternating(pair):
    """Return 100,000 runs that alternate between F32 and I64, with ``pair`` bytes per pair."""
    starts = range(0, RUNS // 2 * pair, pair)
    return tuple(
        run
        for at in starts
        for run in (Run("F32", at, at + pair // 3), Run("I64", at + pair // 3, at + pair))
    )


@pytest.mark.parametrize(
    ("memory_mib", "pair"), cases([100, 160], [1_200, 240], keep=[(100, 1_200)])
)
def test_many_runs_match_predicted_memory(memory_mib, pair):
    sources = {1_200: 2, 240: 5}[pair]
    runs = alternating(pair)
    size = runs[-1].end
    extents = (Extent(0, size, 0, 0),)
    tasks = Tasks(
        [f"{i}.safetensors" for i in range(sources)],
        ["output"],
        [extents] * sources,
        runs,
        size,
        len(HEADER),
        sources,
    )
    sizing = tasks.sizing(memory_mib, 1, 300)
    parts = cut(runs, size, len(HEADER), sizing.part_bytes)
    load = tasks.heaviest([(0, size)], [len(parts)])
    predicted = tasks.footprint(load.memory_bytes).predict_peak(sizing)
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        bucket.put("update", bytes(size))
        bucket.put("header", HEADER)
        upload = bucket.create_upload("output")
        source = SourceObject(
            bucket.presign_get("update", None, LIFETIME), bucket.stat("update").etag
        )
        task = ReduceTask(
            round="round", revision=1, shard=0, plan="0" * 64, method=Method("FedAvg"),
            sources=(Source("update", 1, (source,), extents),) * sources,
            runs=runs,
            parts=tuple(
                Part(0, part.number, part.start, part.end, bucket.presign_part("output", upload, part.number, LIFETIME))
                for part in parts
            ),
            header=Header(bucket.presign_get("header", None, LIFETIME), len(HEADER), hashlib.sha256(HEADER).hexdigest()),
            record_url=bucket.presign_put("record", LIFETIME),
            budget_seconds=280.0,
            tuning=Tuning(sizing.range_bytes, sizing.prefetch),
        )  # fmt: skip
        result = asyncio.run(under_cap(task, memory_mib, bucket.origin))
    assert result.outcome is Outcome.DONE
    assert predicted <= memory.usable(memory_mib)
    assert result.peak_rss_bytes == pytest.approx(predicted, rel=0.1), (
        f"predicted {predicted / MIB:.1f} MiB, was {result.peak_rss_bytes / MIB:.1f}, load {load}, {sizing}"
    )


async def under_cap(task, memory_mib, origin):
    function = FunctionSpec(memory_mib, 300, max_concurrency=1, at_once=1, origins=(origin,))
    platform = LocalPlatform()
    await platform.prepare(function)
    try:
        return await platform.invoke(task, 1)
    finally:
        await platform.release()


@pytest.mark.soak  # The encoded round also takes a server step with state.
@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    ("memory_mib", "method", "dtype", "reads_state"),
    cases(
        [112, 256],
        ["FedAvgM", "FedAdam"],
        ["F32", "BF16"],
        [False, True],
        keep=[(112, "FedAdam", "BF16", True)],
    ),
)
def test_server_step_matches_predicted_memory(memory_mib, method, dtype, reads_state):
    """Run whole rounds with up to three outputs. State parts are twice the size of BF16 model parts.

    The first round of a series reads no state.
    """
    elements = (6 if dtype == "F32" else 12) * MIB
    if reads_state and dtype == "BF16":
        # Large enough for every ring slot to hold the longest read, which is a state vector.
        elements = 48 * MIB // len(METHODS[method].vectors)
    body = np.zeros(elements * DTYPES[dtype], np.uint8)
    values = {"w": (dtype, body.view("<f4" if dtype == "F32" else "<u2"))}
    update = safetensors_bytes(values, ["w"], {"num_examples": "1"}, 0)
    aggregation = {"method": method, "base": {"key": "base.safetensors"}}
    if reads_state:
        aggregation["state"] = {"prefix": "before/"}
    # With eleven objects per block, all prefetches are in use at once and a state vector reaches
    # every slot of the ring in turn.
    clients, plans = 11 - METHODS[method].beside, []
    with MemoryStore(min_part=memory.MIN_PART) as store:
        bucket = store.bucket("federation")
        bucket.put("base.safetensors", update)
        if reads_state:
            zeros = {"w": ("F32", np.zeros(elements, "<f4"))}
            for name in METHODS[method].vectors:
                bucket.put(f"before/{name}.safetensors", safetensors_bytes(zeros, ["w"], {}, 0))
        for number in range(clients):
            bucket.put(f"{PREFIX}{number}.safetensors", update)
        wanted = spec(
            aggregation=aggregation,
            output_statePrefix="state/",
            function_memoryMiB=memory_mib,
            function_shards=1,
        )
        round_ = make_round(bucket, wait=False, spec=wanted)
        finished = run(round_, LocalPlatform(), watch=lambda step, _calls: plans.append(step.plan))
        assert finished.succeeded, finished
        peak = max(attempt["peak_rss_bytes"] for attempt in document(bucket)["attempts"])
        outcomes = {attempt["outcome"] for attempt in document(bucket)["attempts"]}
    plan = next(plan for plan in plans if plan is not None)
    predicted = memory.Footprint(
        header_bytes=plan.header_length,
        sources=clients,
        task_bytes=plan.task_bytes,
        method=plan.aggregation,
        bodies=plan.tasks.bodies,
    ).predict_peak(plan.sizing, width=plan.tasks.width)
    assert outcomes == {"Done"}
    assert predicted <= memory.usable(memory_mib)
    assert peak == pytest.approx(predicted, rel=0.1), (
        f"predicted {predicted / MIB:.1f} MiB, was {peak / MIB:.1f}, {plan.sizing}"
    )


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("method", "patch", "dtype", "sent"),
    [
        ("FedAdam", "Int4", "F32", "int4"),
        soak("FedAdam", "Int4", "BF16", "int4"),
        soak("FedAvg", "Int8", "F32", "int8"),
        soak("FedMedian", "Int4", "F32", "int4"),
        soak("FedMedian", "Int8", "BF16", "F32"),
        soak("FedAvg", None, "BF16", "F32"),
    ],
)
def test_encoded_round_matches_predicted_memory(method, patch, dtype, sent):
    """Run a round of 26 Mi elements, 104 MiB in F32, with a previous state in 256 MiB."""
    check_encoded_round(method, patch, dtype, sent, rows=26 * 1024, memory_mib=256)


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("method", "dtype", "memory_mib"),
    [("FedAvg", "F32", 210), soak("FedAvg", "BF16", 290), soak("FedAdam", "F32", 528)],
)
def test_whole_part_of_int1_patch_fits_smallest_function(method, dtype, memory_mib):
    check_encoded_round(method, "Int1", dtype, "int1", rows=38 * 1024, memory_mib=memory_mib)


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("method", "patch", "dtype"),
    [("FedAdam", "Int1", "F32"), soak("FedAdam", "Int1", "BF16"), soak("FedAvgM", "Int4", "F32")],
)
def test_parts_in_files_stay_within_the_predicted_memory(method, patch, dtype):
    sizes = {"rows": 38 * 1024, "memory_mib": 128}
    peak, predicted, sizing = run_encoded_round(method, patch, dtype, patch.lower(), **sizes)
    assert sizing.has_parts_in_files
    # The prediction also counts pages on their way to the disk, which no process owns.
    assert 0.6 * predicted < peak <= predicted


@pytest.mark.soak
@pytest.mark.timeout(240)
def test_second_part_buffer_adds_the_predicted_memory():
    """Both sizes have the deepest prefetch, which leaves room for the buffer only in the larger."""
    run_in = partial(run_encoded_round, "FedAvg", "Int1", "F32", "int1", rows=72 * 1024)
    peak_of_one, predicted_for_one, _ = run_in(memory_mib=512)
    peak, predicted, sizing = run_in(memory_mib=1024)
    assert sizing.has_second_buffer
    assert peak <= predicted
    assert peak - peak_of_one > 128 * MIB
    assert peak - peak_of_one == pytest.approx(predicted - predicted_for_one, rel=0.1)


def check_encoded_round(method, patch, dtype, sent, **sizes):
    peak, predicted, sizing = run_encoded_round(method, patch, dtype, sent, **sizes)
    assert peak == pytest.approx(predicted, rel=0.1), (
        f"predicted {predicted / MIB:.1f} MiB, was {peak / MIB:.1f}, {sizing}"
    )


def run_encoded_round(method, patch, dtype, sent, *, rows, memory_mib):
    """Return the reducer's measured and predicted peaks, and its sizing."""
    values = np.tile(np.linspace(-1, 1, 1024, dtype="f4"), rows)
    base = values.astype(BF16) if dtype == "BF16" else values
    if sent == "F32":
        update = encoded_update({"w": values})
    else:
        blocks = np.tile(quantize(sent, values[:1024].astype("f8")), rows)
        update = encoded_update({"w": base}, {"w": sent}, stored={"w": blocks})
    aggregation = {"weighting": "Uniform"} | ({"state": {"prefix": "before/"}} if patch else {})
    prefix = "state/" if patch else None
    wanted = patch_spec(
        method,
        patch,
        aggregation,
        output_statePrefix=prefix,
        function_memoryMiB=memory_mib,
        function_shards=1,
    )
    plans = []
    with MemoryStore(min_part=memory.MIN_PART) as store:
        bucket = store.bucket("federation")
        bucket.put(BASE, encoded_update({"w": base}, metadata={}))
        state = encoded_update({"w": np.zeros_like(values)}, metadata={})
        for key in wanted.state_keys("before/").values():
            bucket.put(key, state)
        for number in range(7):
            bucket.put(f"{PREFIX}{number}.safetensors", update)
        round_ = make_round(bucket, wait=False, spec=wanted)
        finished = run(round_, LocalPlatform(), watch=lambda step, _calls: plans.append(step.plan))
    assert finished.succeeded, finished
    assert {attempt["outcome"] for attempt in finished.document["attempts"]} == {"Done"}
    plan, peak = next(filter(None, plans)), finished.document["max_reducer_rss_bytes"]
    sizing = plan.with_second_buffer(plan.sizing, memory_mib)
    predicted = memory.Footprint(
        header_bytes=plan.header_length,
        sources=len(plan.sources),
        task_bytes=plan.task_bytes,
        method=plan.work,
        bodies=plan.tasks.bodies,
    ).predict_peak(sizing, width=plan.tasks.width)
    assert predicted <= memory.usable(memory_mib)
    return peak, predicted, sizing


TWO_PASSES = {
    "MultiKrum": {"method": "MultiKrum", "byzantine": 2, "keep": 6},
    "Bulyan": {"method": "Bulyan", "byzantine": 1, "weighting": "Uniform"},
    "clipping": {"clipping": {"maxNorm": 1.0}, "base": {"key": "base.safetensors"}},
    "noise": {
        "clipping": {"maxNorm": 1.0},
        "base": {"key": "base.safetensors"},
        "weighting": "Uniform",
        "noise": {"multiplier": 1.0},
    },
}


@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    ("memory_mib", "name"), cases([112, 256], TWO_PASSES, keep=[(112, "Bulyan")])
)
def test_both_passes_match_predicted_memory(memory_mib, name):
    """Check both revisions: the measurement pass and the aggregation pass."""
    aggregation = TWO_PASSES[name]
    random = np.random.default_rng(1)
    base = random.standard_normal(10 * MIB, np.float32)
    plans = {}
    with MemoryStore(min_part=memory.MIN_PART) as store:
        bucket = store.bucket("federation")
        bucket.put("base.safetensors", safetensors_bytes({"w": ("F32", base)}, ["w"], {}, 0))
        for number in range(8):
            values = base + np.float32(0.001 * number)
            update = safetensors_bytes({"w": ("F32", values)}, ["w"], {"num_examples": "1"}, 0)
            bucket.put(f"{PREFIX}{number}.safetensors", update)
        wanted = spec(
            aggregation=aggregation,
            updates_minCount=8,
            updates_maxCount=8,
            function_memoryMiB=memory_mib,
            function_shards=1,
        )
        finished = run(
            make_round(bucket, wait=False, spec=wanted),
            LocalPlatform(),
            noise_secret=b"sixteen and more",
            watch=lambda step, _: (
                plans.setdefault(step.plan.revision, step.plan) if step.plan else None
            ),
        )
        assert finished.succeeded, finished
        attempts = document(bucket)["attempts"]
    assert {attempt["outcome"] for attempt in attempts} == {"Done"}
    for attempt in attempts:
        plan = plans[attempt["revision"]]
        predicted = memory.Footprint(
            header_bytes=plan.header_length,
            sources=len(plan.sources),
            task_bytes=plan.task_bytes,
            method=plan.work,
            bodies=plan.tasks.bodies,
        ).predict_peak(plan.sizing)
        assert predicted <= memory.usable(memory_mib)
        assert attempt["peak_rss_bytes"] == pytest.approx(predicted, rel=0.1), (
            f"revision {plan.revision}, {plan.work.name}: predicted {predicted / MIB:.1f} MiB, "
            f"was {attempt['peak_rss_bytes'] / MIB:.1f}, {plan.sizing}"
        )

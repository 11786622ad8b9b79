"""Masked updates, from their headers through the plan to the output of real reducers."""

import base64
import json
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.masks import add_streams
from support.memory_store import MemoryStore
from support.round_kit import OUTPUT, PREFIX, SMALL, every_cut, output_tensors, spec
from support.sweeps import soak

from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.planning.estimates.traffic import planned_bytes
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import ExcludedUpdate, UpdateObject
from gradsharding._coordinator.planning.inputs.secure import SecurePlan, masked_layout, masked_of
from gradsharding._coordinator.planning.outputs.base_model import BaseModelPlan, PinnedInput
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.planner import (
    PlanRequest,
    assumed_plan,
    check_patch,
    first_plan,
    next_plan,
)
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.platforms.outdated import ReleaseCheck
from gradsharding._coordinator.rounds.checks.masked import NOT_MASKED, NOT_ON_ROSTER
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._coordinator.rounds.reading.base_model import read_base_inputs
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.formats.metadata.masked import MASKED, MaskedKind, masked_tensors
from gradsharding.formats.metadata.metrics import METRICS
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.masks import Stream
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.s3_client import RetryPolicy
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import DELTAS, Extent, Outcome, ReduceTask

WEIGHTS = {"east": 1, "north": 3, "south": 2, "west": 5}
SURVIVORS = ("east", "north", "west")
RANGE, BASE = 4.0, "base.safetensors"
COPIED = {"frozen", "mask", "q.qweight", "q.scales"}
KEYS = Keys(OUTPUT, "uid")
RANDOM = np.random.default_rng(0)
MODEL = {
    "bn.num_batches_tracked": np.array(7),
    "bn.running_var": np.ones(3001, np.float32),
    "empty": np.zeros((0, 3), np.float32),
    "frozen": RANDOM.normal(size=30_000).astype(np.float32),
    "half": RANDOM.normal(size=9001).astype(np.float16),
    "ids": np.zeros(5001, np.int8),
    "mask": np.array([True, False, True]),
    "q.qweight": np.arange(64, dtype=np.int32),
    "q.scales": np.ones(4, np.float16),
    "weight": RANDOM.normal(size=(101, 203)).astype(np.float32),
    "wide": RANDOM.normal(size=2001),
}
MASKED_TENSORS = masked_tensors(
    ((name, f"{a.dtype.kind.upper()}{8 * a.itemsize}".replace("B8", "BOOL"), a.shape)
     for name, a in MODEL.items()),
    lambda name: name != "frozen",
)  # fmt: skip


def secure_spec(weights=WEIGHTS, method="FedAvg", **changes):
    members = [
        {"name": name, "weight": weight, "publicKey": f"ed25519:{public_key(number)}"}
        for number, (name, weight) in enumerate(weights.items())
    ]
    return spec(
        **{
            "aggregation": {"method": method, "weighting": "Uniform", "base": {"key": BASE}},
            "updates_content": DELTAS,
            "updates_tensors": {"exclude": ["frozen"]},
            "members": [{"name": name} for name in weights],
            "secureAggregation": {"id": "series", "round": 1, "range": RANGE, "members": members},
            **changes,
        }
    )


def public_key(number):
    return base64.b64encode(bytes([number]) * 32).decode()


def values_of(name):
    """Return a site's deltas, and the absolute values of its statistics and integers."""
    random = np.random.default_rng(WEIGHTS[name])
    draw = {
        MaskedKind.DELTA: lambda shape: random.uniform(-RANGE, RANGE, shape),
        MaskedKind.STATISTIC: lambda shape: random.uniform(0, 1000, shape),
        MaskedKind.INTEGER: lambda shape: random.integers(-128, 128, shape),
    }
    return {one.name: np.asarray(draw[one.kind](one.shape)) for one in MASKED_TENSORS}


def stream_of(name):
    return Stream(f"{WEIGHTS[name]:064x}", -1 if name == "north" else 1)


def words_of(name):
    share, values, words = WEIGHTS[name] / sum(WEIGHTS.values()) * 2**30, values_of(name), {}
    units = {"Delta": share / RANGE, "Statistic": share, "Integer": WEIGHTS[name]}
    for index, one in enumerate(MASKED_TENSORS):
        fixed = np.rint(values[one.name].ravel() * units[one.kind]).astype(np.int64)
        flat = fixed.astype({"U32": "<u4", "U64": "<u8"}[one.word])
        add_streams(flat, [stream_of(name)], index, 0)
        words[one.name] = flat.reshape(one.shape)
    return words


def put(bucket, name, tensors, metadata):
    bucket.put(f"{PREFIX}{name}.safetensors", safetensors.numpy.save(tensors, metadata))


@pytest.fixture
def bucket():
    with MemoryStore(min_part=4096) as store:
        bucket = store.bucket("federation")
        bucket.put(BASE, safetensors.numpy.save(MODEL, {"format": "pt", "license": "mit"}))
        for name in SURVIVORS:
            put(bucket, name, words_of(name), {MASKED: f"signed by {name}"})
        yield bucket


def collect(bucket, wanted, **options):
    base = read_base_inputs(bucket, wanted, None)
    return Collector.of(bucket, wanted).collect(base and base.layout, wanted.members, **options)


def planned(bucket, wanted, tuning=SMALL):
    streams, absent = tuple(map(stream_of, SURVIVORS)), {"Update": ("south",)}
    secure = SecurePlan(streams, RANGE, sum(WEIGHTS.values()), absent)
    base = read_base_inputs(bucket, wanted, None).plan
    plan = propose(wanted, "uid", collect(bucket, wanted), tuning, base, secure)
    return plan.with_uploads({key: bucket.create_upload(key) for key in plan.uploads})


def tasks_of(bucket, plan):
    build = TaskBuilder(KEYS, bucket, bucket, 300, 5.0)
    tasks = (build(plan, n, plan.shard_parts(n), plan.sizing) for n in range(len(plan.shards)))
    return [ReduceTask.from_json(task.to_json()) for task in tasks]


def aggregated(bucket, plan):
    """Run each task of the stored plan in a real reducer, and return the output's tensors."""
    plan = Plan.from_json(plan.to_json())
    bucket.delete(list(plan.uploads))
    for output in plan.outputs:
        bucket.put(KEYS.header(plan.revision, output.index), plan.header(output))
    for task in tasks_of(bucket, plan):
        result = reduce(task, AllowedOrigins((bucket.store.origin,)), Cancellation(), RetryPolicy())
        assert result.outcome is Outcome.DONE, result
    for key, upload in plan.uploads.items():
        parts = bucket.list_parts(key, upload)
        bucket.complete_upload(key, upload, {number: tags[0] for number, tags in parts.items()})
    return output_tensors(bucket)


def survivors_mean(tensor):
    rows = [values_of(name)[tensor] for name in SURVIVORS]
    return np.average(rows, axis=0, weights=[WEIGHTS[name] for name in SURVIVORS])


def test_rounds_and_sites_agree_on_the_masked_tensors(bucket):
    layout = read_base_inputs(bucket, secure_spec(), None).layout
    assert layout.copied == COPIED
    assert tuple(masked_of(layout).values()) == MASKED_TENSORS
    assert [(one.name, one.kind, one.word) for one in MASKED_TENSORS[:3]] == [
        ("bn.num_batches_tracked", "Integer", "U64"),
        ("bn.running_var", "Statistic", "U64"),
        ("empty", "Delta", "U32"),
    ]


def test_buffers_decide_which_tensors_travel_as_statistics():
    layout = masked_layout(
        TensorLayout.of([("running_var", "F32", (1,)), ("ema", "F16", (1,))]), ["e*"]
    )
    assert {name: one.word for name, one in masked_of(layout).items()} == {
        "ema": "U64",
        "running_var": "U32",
    }


def test_a_selection_with_nothing_to_mask_is_rejected(bucket):
    with pytest.raises(RoundFailed, match="nothing to mask") as failure:
        read_base_inputs(bucket, secure_spec(updates_tensors={"include": ["q.*", "mask"]}), None)
    assert failure.value.reason is Reason.BASE_UNUSABLE


def test_masked_updates_have_roster_weights_and_protocol_objects_are_not_counted(bucket):
    for key in ("keys.json", "keys/north.json", "shares/south.json"):
        bucket.put(f"{PREFIX}.secure/{key}", b"{}")
    put(bucket, "west", words_of("west"), {MASKED: "signed by west", METRICS: '{"loss":0.5}'})
    collected = collect(bucket, secure_spec())
    assert [(one.update.masked, one.weight) for one in collected.accepted] == [
        (f"signed by {name}", WEIGHTS[name]) for name in SURVIVORS
    ]
    assert collected.accepted[-1].update.metrics == (("loss", 0.5),)
    assert (collected.found, collected.rejected, collected.ignored) == (3, (), {})
    assert (collected.warnings, collected.attendance.absent) == ((), ("south",))


def test_a_given_listing_replaces_the_request(bucket):
    collected = collect(bucket, secure_spec(), listing=list(bucket.list(PREFIX))[:1])
    assert [one.update.masked for one in collected.accepted] == ["signed by east"]


@pytest.mark.parametrize(
    ("changes", "metadata", "reason"),
    [
        (MODEL, None, NOT_MASKED),
        ({}, {"format": "pt"}, NOT_MASKED),
        ({}, {MASKED: "s", "trainer": "x"}, "'trainer'"),
        ({"frozen": np.zeros(30_000, np.uint32)}, {MASKED: "s"}, "unexpected tensor: 'frozen'"),
        ({"half": None}, {MASKED: "s"}, "missing 1 of 7 tensors: 'half'"),
        ({"weight": MODEL["weight"]}, {MASKED: "s"}, "F32 instead of U32"),
        ({"bn.running_var": np.zeros(3001, np.uint32)}, {MASKED: "s"}, "U32 instead of U64"),
        ({"weight": np.zeros((203, 101), np.uint32)}, {MASKED: "s"}, "transposed"),
    ],
)
def test_anything_but_exactly_the_masked_file_is_rejected(bucket, changes, metadata, reason):
    tensors = {name: a for name, a in (words_of("south") | changes).items() if a is not None}
    put(bucket, "south", tensors, metadata)
    collected = collect(bucket, secure_spec())
    (rejection,) = collected.rejected
    assert rejection.key == f"{PREFIX}south.safetensors"
    assert reason in rejection.reason
    assert len(collected.accepted) == 3


@pytest.mark.parametrize("name", ["south/model", "newcomer"])
def test_only_the_keys_of_the_roster_count(bucket, name):
    put(bucket, name, words_of("south"), {MASKED: "s"})
    wanted = secure_spec(members=[{"name": one} for one in (*WEIGHTS, "newcomer")])
    assert [one.reason for one in collect(bucket, wanted).rejected] == [NOT_ON_ROSTER]


def test_a_plain_round_rejects_masked_files_as_updates_and_as_its_base(bucket):
    collected = collect(bucket, spec())
    assert not collected.accepted
    assert [MASKED in one.reason for one in collected.rejected] == [True] * 3
    bucket.put(BASE, bucket.get(f"{PREFIX}east.safetensors"))
    with pytest.raises(RoundFailed, match="masked update, not a model"):
        read_base_inputs(bucket, secure_spec(), None)


def test_the_output_is_the_survivors_mean_with_the_metadata_of_the_base(bucket):
    output = aggregated(bucket, planned(bucket, secure_spec()))
    error = 3 * RANGE / 2**31 * 11 / 9
    for name, kind, _, _ in MASKED_TENSORS:
        exact = survivors_mean(name) + (MODEL[name] if kind is MaskedKind.DELTA else 0)
        if kind is MaskedKind.INTEGER:
            np.testing.assert_array_equal(output[name], np.rint(exact))
        else:
            rounding = float(np.finfo(MODEL[name].dtype).eps)
            np.testing.assert_allclose(
                output[name], exact, rtol=rounding, atol=error + (name == "half") * 1e-7
            )
    assert all(output[name].tobytes() == MODEL[name].tobytes() for name in COPIED)
    assert all(output[name].dtype == values.dtype for name, values in MODEL.items())
    body = bucket.get(OUTPUT)
    metadata = json.loads(body[8 : 8 + int.from_bytes(body[:8], "little")])["__metadata__"]
    assert (metadata["format"], metadata["license"]) == ("pt", "mit")
    assert b"signed by" not in body


def test_the_output_keeps_a_tie_that_every_update_states(bucket):
    tie = {"lm_head.weight": "weight"}
    for name in SURVIVORS:
        own = {"decoder.weight": "weight"} if name == "east" else {}
        put(bucket, name, words_of(name), {MASKED: f"signed by {name}"} | tie | own)
    metadata = planned(bucket, secure_spec()).metadata
    assert metadata == {"format": "pt", "license": "mit", "gradsharding.identifiers": "equal"} | tie


@pytest.mark.parametrize("method", [soak("FedAvg"), "FedAdam"])
def test_the_bits_do_not_depend_on_the_shards(bucket, method):
    state = {"output_statePrefix": "state/"} if method == "FedAdam" else {}
    results, counts = set(), set()
    for _, changes, tuning in [*every_cut(), ("", {"function_shards": 40}, SMALL)]:
        plan = planned(bucket, secure_spec(method=method, **state, **changes), tuning)
        output = aggregated(bucket, plan)
        results.add(b"".join(output[name].tobytes() for name in MODEL))
        counts.add(len(plan.shards))
    assert len(results) == 1
    assert len(counts) >= 3
    np.testing.assert_allclose(
        output["bn.running_var"], survivors_mean("bn.running_var"), 1e-6, 1e-8
    )


def test_a_stored_plan_round_trips_and_its_repr_hides_the_keys(bucket):
    plan = planned(bucket, secure_spec())
    assert Plan.from_json(plan.to_json()) == plan
    assert stream_of("east").key not in repr(plan)


def test_a_revision_keeps_the_streams_and_cannot_drop_a_survivor(bucket):
    wanted = secure_spec()
    plan = planned(bucket, wanted)
    following = next_plan(plan, wanted, (), SMALL)
    assert (following.secure, following.participants) == (plan.secure, plan.participants)
    lost = ExcludedUpdate(plan.participants[0].key, None, "was removed")
    with pytest.raises(RoundFailed, match=lost.key) as failure:
        next_plan(plan, wanted, [lost], SMALL)
    assert failure.value.reason is Reason.INVALID_UPDATE


def test_a_reducer_that_rejects_unmasking_is_outdated(bucket):
    task = next(one for one in tasks_of(bucket, planned(bucket, secure_spec())) if one.unmasking)
    with pytest.raises(RoundFailed, match="unmasking") as failure:
        ReleaseCheck("the function", "Update it").rejected(
            task.to_json(), "unknown field 'unmasking'"
        )
    assert failure.value.reason is Reason.FUNCTION_OUTDATED


def large(dtype, members, streams=None, **function):
    """Plan 1 GiB in 512 tensors, for a roster that is complete unless ``streams`` says otherwise."""
    elements = (2 << 20) // {"F32": 4, "BF16": 2}[dtype]
    layout = TensorLayout.of((f"layer{n}", dtype, (elements,)) for n in range(512))
    base = BaseModelPlan(
        DELTAS, PinnedInput(UpdateObject(BASE, "e"), (Extent(0, 1 << 30, 0, 8),)), ()
    )
    wanted = secure_spec(
        {f"site{n}": 1 for n in range(members)}, function={"memoryMiB": 256, **function}
    )
    check_patch(wanted, layout, base)
    plan = assumed_plan(wanted, layout, base)
    if streams is None:
        return plan
    secure = replace(plan.secure, streams=(stream_of("north"),) * streams)
    request = PlanRequest("uid", layout, plan.participants, base_model=base, secure=secure)
    return first_plan(wanted, request)


@pytest.mark.parametrize(
    ("dtype", "upload", "members", "streams"),
    [
        soak("F32", 1 << 30, 100, 51 * 50),
        ("BF16", 2 << 30, 10, 10),
        soak("F32", 1 << 30, 10, 10),
        soak("BF16", 2 << 30, 100, 51 * 50),
    ],
)
def test_a_gibibyte_fits_functions_of_256_mebibytes(bucket, dtype, upload, members, streams):
    plan = large(dtype, members, streams, shards=4)
    assert plan.tasks.footprint(plan.task_bytes).predict_peak(plan.sizing) <= memory.usable(256)
    assert planned_bytes(plan).upload == upload
    assert plan.bytes_to_read == members * upload + (1 << 30)
    tasks = tasks_of(bucket, plan.with_uploads({OUTPUT: "upload"}))
    assert max(len(task.to_json()) for task in tasks) <= plan.tasks.at_most(4).json_bytes


def test_a_secure_round_on_lambda_needs_no_shard_count():
    on_lambda = {"platform": "Lambda", "lambda": {"functionName": "reducer"}}
    assert len(large("F32", 10, 25, **on_lambda).shards) == 16


def test_streams_and_tensors_count_towards_the_size_of_a_task():
    tasks = large("F32", 10, 1000, shards=1).tasks
    load, plain = tasks.at_most(1), replace(tasks, streams=0, masked=()).at_most(1)
    assert load.json_bytes - plain.json_bytes >= 1000 * 85 + 512 * 30
    assert load.memory_bytes - plain.memory_bytes >= 1000 * 85 + 512 * 30


def test_the_streams_of_dropouts_count_towards_the_timeout():
    large("F32", 10, timeoutSeconds=10)
    with pytest.raises(RoundFailed) as failure:
        large("F32", 10, 2550, timeoutSeconds=10)
    assert failure.value.reason is Reason.TIMEOUT_TOO_SHORT


def test_functions_that_are_too_slow_for_the_roster_fail_before_any_update():
    with pytest.raises(RoundFailed) as failure:
        large("F32", 100, timeoutSeconds=10)
    assert failure.value.reason is Reason.TIMEOUT_TOO_SHORT

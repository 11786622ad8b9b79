"""Rounds of server optimizers, which read a base model and write several outputs."""

import json
import re

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.processes import MIN_PART, Process
from support.round_kit import (
    OUTPUT,
    PREFIX,
    Clock,
    document,
    keys_under,
    make_round,
    run,
)
from support.server_step_rounds import (
    BASE,
    LAYOUT,
    METHODS,
    STATE,
    asked,
    assert_nothing,
    fill,
    loaded,
    model,
    put,
)
from support.sweeps import crossed, sampled, soak

from gradsharding._coordinator.planning.outputs.parts import StateCut, cut
from gradsharding._coordinator.platforms.base import OutOfMemory, TimedOut
from gradsharding._coordinator.rounds.state.step import Calls, Intent, RoundPhase
from gradsharding._tools.verification.verify import verify
from gradsharding_reducer.task import DTYPES, Run, StateIndex

VECTORS = {"FedAvgM": ("momentum",)}


@pytest.mark.parametrize("method", METHODS)
def test_three_chained_rounds(bucket, platform, method):
    fill(bucket)
    base, state = BASE, None
    for number in (1, 2, 3):
        key = f"models/{number}.safetensors"
        wanted = asked(
            method,
            number,
            state,
            aggregation={"base": {"key": base}},
            output_key=key,
        )
        finished = run(make_round(bucket, f"uid-{number}", wait=False, spec=wanted), platform)
        assert finished.succeeded, finished
        assert verify(bucket, bucket, key).difference is None
        base, state = key, f"state/{number}/"
        stored = document(bucket, key + ".manifest.json")
        names = VECTORS.get(method, ("momentum", "variance"))
        assert [row["name"] for row in stored["state"]] == list(names)
        assert stored["base"]["key"] == (
            BASE if number == 1 else f"models/{number - 1}.safetensors"
        )
        assert len(stored["state_before"]) == (0 if number == 1 else len(names))
        assert keys_under(bucket, f"state/{number}/") == [
            f"state/{number}/{name}.safetensors" for name in names
        ]
        assert keys_under(bucket, key) == [key, key + ".manifest.json"]
    first, last = loaded(bucket, BASE), loaded(bucket, base)
    assert list(first) == list(last)
    assert last["layer.weight"] != first["layer.weight"]


def test_momentum_matches_formula(bucket, platform):
    base = fill(bucket)
    assert run(make_round(bucket, wait=False, spec=asked("FedAvgM")), platform).succeeded
    updates = [loaded(bucket, f"{PREFIX}{i}.safetensors") for i in range(3)]
    for name in ("layer.weight", "head"):
        dtype, start = base[name]
        rows = [np.frombuffer(u[name][1], start.dtype).astype(np.float64) for u in updates]
        total = 10.0 * rows[0]
        total = total + 11.0 * rows[1]
        total = total + 12.0 * rows[2]
        change = total / 33.0 - start.astype(np.float64).reshape(-1)
        step = (change + 0.9 * change) * 0.7
        wanted = (start.astype(np.float64).reshape(-1) + step).astype(start.dtype)
        assert loaded(bucket, OUTPUT)[name] == (dtype, wanted.tobytes())
        momentum = loaded(bucket, STATE + "momentum.safetensors")[name]
        assert momentum == ("F32", change.astype(np.float32).tobytes())


def test_verify_reports_model_and_state_bytes(bucket, platform):
    """The state of a BF16 tensor is twice its size, and integer tensors have no state."""
    fill(bucket)
    put(bucket, "before/momentum.safetensors", state_of(7))
    put(bucket, "before/variance.safetensors", state_of(8, positive=True))
    wanted = asked("FedAdam", 1, "before/")
    assert run(make_round(bucket, wait=False, spec=wanted), platform).succeeded
    reported = []
    found = verify(bucket, bucket, OUTPUT, lambda *of: reported.append(of))
    sizes = {
        key: sum(len(body) for _, body in loaded(bucket, key).values())
        for key in (OUTPUT, STATE + "momentum.safetensors")
    }
    model_bytes, state_bytes = sizes.values()
    assert model_bytes != state_bytes
    assert found.bytes_read == (1 + 3 + 1) * model_bytes + (2 + 2) * state_bytes
    assert reported[-1] == (found.bytes_read, found.bytes_read)


@pytest.mark.soak  # test_every_method.py checks this for FedAdam.
@pytest.mark.parametrize("method", [name if name == "FedAdam" else soak(name) for name in METHODS])
def test_the_bits_do_not_depend_on_shards_memory_or_retries(bucket, method):
    fill(bucket, 5)
    put(bucket, "before/momentum.safetensors", state_of(7))
    put(bucket, "before/variance.safetensors", state_of(8, positive=True))
    seen = {}
    for shards in (1, 2, 5, 8):
        for memory in (128, 512):
            calls = []

            def fail(task, number, calls=calls):
                calls.append(number)
                if number == 2:
                    raise TimedOut

            key = f"out/{shards}-{memory}.safetensors"
            wanted = asked(
                method,
                f"{shards}-{memory}",
                "before/",
                function_shards=shards,
                function_memoryMiB=memory,
                output_key=key,
            )
            round_ = make_round(bucket, f"uid-{shards}-{memory}", wait=False, spec=wanted)
            assert run(round_, InlinePlatform(bucket.origin, fail)).succeeded
            assert len(calls) > 1 or shards == 1
            outputs = [key, *keys_under(bucket, f"state/{shards}-{memory}/")]
            seen[shards, memory] = [loaded(bucket, one) for one in outputs]
    assert all(one == seen[1, 128] for one in seen.values())


def state_of(seed, positive=False):
    random = np.random.default_rng(seed)
    found = {}
    for name, (dtype, shape) in LAYOUT.items():
        if dtype[0] in "FB" and dtype != "BOOL":
            array = random.standard_normal(shape).astype(np.float32)
            found[name] = ("F32", np.abs(array) if positive else array)
    return found


def test_deltas_and_weights_give_same_result(bucket, platform):
    """The values are integers in F32, so their differences are exact."""
    random = np.random.default_rng(1)
    base = random.integers(-99, 99, (60, 40)).astype(np.float32)
    put(bucket, BASE, {"w": ("F32", base)})
    for i in range(3):
        change = random.integers(-9, 9, (60, 40)).astype(np.float32)
        put(bucket, f"{PREFIX}{i}.safetensors", {"w": ("F32", base + change)})
        put(bucket, f"deltas/{i}.safetensors", {"w": ("F32", change)})
    assert run(make_round(bucket, wait=False, spec=asked("FedAdam")), platform).succeeded
    deltas = asked(
        "FedAdam",
        2,
        updates_prefix="deltas/",
        updates_content="Deltas",
        output_key="other.safetensors",
    )
    assert run(make_round(bucket, "uid-2", wait=False, spec=deltas), platform).succeeded
    assert loaded(bucket, OUTPUT) == loaded(bucket, "other.safetensors")
    assert loaded(bucket, STATE + "variance.safetensors") == loaded(
        bucket, "state/2/variance.safetensors"
    )
    assert verify(bucket, bucket, "other.safetensors").difference is None
    assert document(bucket, "other.safetensors.manifest.json")["content"] == "Deltas"


def test_integers_and_booleans_are_absolute_in_deltas(bucket, platform):
    """A position table that no client changes must be preserved, not zeroed."""
    positions, mask = np.arange(7, dtype=np.int64), np.array([1, 0, 1], np.uint8)
    zeros = np.zeros((2, 2), np.float32)
    whole = {"ids": ("I64", positions), "mask": ("BOOL", mask), "w": ("F32", zeros)}
    put(bucket, BASE, whole)
    for i in range(3):
        put(bucket, f"{PREFIX}{i}.safetensors", whole | {"w": ("F32", zeros + i)})
    wanted = asked("FedAvgM", updates_content="Deltas")
    assert run(make_round(bucket, wait=False, spec=wanted), platform).succeeded
    made = loaded(bucket, OUTPUT)
    assert made["ids"] == ("I64", positions.tobytes())
    assert made["mask"] == ("BOOL", mask.tobytes())
    assert verify(bucket, bucket, OUTPUT).difference is None


def changed(bucket, key, name, element, value):
    """Overwrite one element of a tensor in a stored object."""
    body = bytearray(bucket.get(key))
    length = int.from_bytes(body[:8], "little")
    start = 8 + length + json.loads(body[8 : 8 + length])[name]["data_offsets"][0]
    bits = np.float32(value).tobytes()
    body[start + 4 * element : start + 4 * element + 4] = bits
    bucket.put(key, bytes(body))


def test_shared_infinity_is_preserved_with_zero_state(bucket, platform):
    fill(bucket)
    for key in (BASE, *(f"{PREFIX}{i}.safetensors" for i in range(3))):
        changed(bucket, key, "layer.weight", 5, -np.inf)
    assert run(make_round(bucket, wait=False, spec=asked("FedAdam")), platform).succeeded
    assert verify(bucket, bucket, OUTPUT).difference is None
    out = np.frombuffer(loaded(bucket, OUTPUT)["layer.weight"][1], np.float32)
    variance = loaded(bucket, STATE + "variance.safetensors")["layer.weight"][1]
    assert out[5] == -np.inf
    assert np.isfinite(np.delete(out, 5)).all()
    assert np.frombuffer(variance, np.float32)[5] == 0


def test_base_infinity_is_preserved_with_deltas(bucket, platform):
    fill(bucket, content="Deltas")
    changed(bucket, BASE, "layer.weight", 5, np.inf)
    wanted = asked("FedAdam", updates_content="Deltas")
    assert run(make_round(bucket, wait=False, spec=wanted), platform).succeeded
    assert verify(bucket, bucket, OUTPUT).difference is None
    assert np.frombuffer(loaded(bucket, OUTPUT)["layer.weight"][1], np.float32)[5] == np.inf


@pytest.mark.parametrize(
    ("key", "value", "method", "reason", "keyword"),
    [
        (BASE, np.nan, "FedAdam", "BaseUnusable", "NaN"),
        (BASE, np.inf, "FedAdam", "BaseUnusable", "infinity"),
        ("before/momentum.safetensors", np.nan, "FedAdam", "StateUnusable", "not finite"),
        ("before/momentum.safetensors", 3e38, "FedAvgM", "Diverged", "serverLearningRate"),
    ],
)
def test_unusable_base_or_state_fails_and_cleans_up(
    bucket, platform, key, value, method, reason, keyword
):
    fill(bucket)
    put(bucket, "before/momentum.safetensors", state_of(7))
    put(bucket, "before/variance.safetensors", state_of(8, positive=True))
    changed(bucket, key, "layer.weight", 77, value)
    rate = {"serverLearningRate": 100.0} if reason == "Diverged" else {}
    wanted = asked(method, 1, "before/", aggregation=rate)
    finished = run(make_round(bucket, wait=False, spec=wanted), platform)
    assert finished.reason == reason, finished
    assert keyword in finished.message
    assert re.search(r"'layer.weight'.*byte 308\b", finished.message)
    assert_nothing(bucket)


def test_missing_base_fails_round(bucket, platform):
    fill(bucket)
    bucket.delete([BASE])
    finished = run(make_round(bucket, wait=False, spec=asked("FedAvgM")), platform)
    assert finished.reason == "BaseUnusable"
    assert re.search(f"federation/{BASE}.*not exist", finished.message)


def test_updates_must_have_the_tensors_of_the_base(bucket, platform):
    """The base's layout wins, although most clients agree on another."""
    fill(bucket, 5)
    other = dict(LAYOUT) | {"head": ("F64", (501,))}
    for i in range(3):
        put(bucket, f"{PREFIX}{i}.safetensors", model(i, layout=other))
    finished = run(make_round(bucket, wait=False, spec=asked("FedAvgM")), platform)
    assert finished.succeeded
    stored = document(bucket)
    assert len(stored["participants"]) == 2
    assert [row["key"] for row in stored["rejected"]] == [
        f"{PREFIX}{i}.safetensors" for i in range(3)
    ]
    assert "head" in stored["rejected"][0]["reason"]


@pytest.mark.parametrize("what", ["missing", "of another model", "no safetensors"])
def test_unusable_state_fails_round(bucket, platform, what):
    fill(bucket)
    key = "before/momentum.safetensors"
    if what == "of another model":
        put(bucket, key, {"w": ("F32", np.zeros(3, np.float32))})
    elif what == "no safetensors":
        bucket.put(key, b"{}")
    wanted = asked("FedAvgM", 1, "before/")
    finished = run(make_round(bucket, wait=False, spec=wanted), platform)
    assert finished.reason == "StateUnusable"
    assert f"federation/{key}" in finished.message


def test_base_overwritten_during_round_fails(bucket):
    fill(bucket)

    def meddle(task, number):
        if number == 1:
            put(bucket, BASE, model(99))

    finished = run(
        make_round(bucket, wait=False, spec=asked("FedAvgM")),
        InlinePlatform(bucket.origin, meddle),
    )
    assert finished.reason == "BaseUnusable"
    assert re.search(f"federation/{BASE}.*overwritten", finished.message)
    assert_nothing(bucket)


@pytest.mark.parametrize("key", [BASE, "before/momentum.safetensors"])
def test_base_and_state_are_pinned_only_at_planning(bucket, platform, key):
    fill(bucket)
    put(bucket, "before/momentum.safetensors", state_of(7))
    last = bucket.get(f"{PREFIX}2.safetensors")
    bucket.delete([f"{PREFIX}2.safetensors"])
    wanted = asked("FedAvgM", 1, "before/", updates_minCount=3, updates_maxCount=3)
    round_ = make_round(bucket, spec=wanted)
    assert round_.reconcile(Calls()).phase is RoundPhase.COLLECTING
    put(bucket, key, model(9) if key == BASE else state_of(9))
    bucket.put(f"{PREFIX}2.safetensors", last)
    finished = run(round_, platform)
    assert finished.succeeded, finished
    row = document(bucket)["base"] if key == BASE else document(bucket)["state_before"]["momentum"]
    assert row["etag"] == bucket.stat(key).etag
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_existing_state_is_never_overwritten(bucket, platform):
    fill(bucket)
    bucket.put(STATE + "variance.safetensors", b"somebody's")
    finished = run(make_round(bucket, wait=False, spec=asked("FedAdam")), platform)
    assert finished.reason == "OutputExists"
    assert "spec.output.statePrefix" in finished.message
    assert bucket.get(STATE + "variance.safetensors") == b"somebody's"
    assert keys_under(bucket, OUTPUT) == [
        key for key in keys_under(bucket, OUTPUT) if key.endswith("outcome.json")
    ]


def test_state_is_removed_if_output_key_is_taken(bucket, platform):
    """Another writer takes the key between the last vector and the model."""
    fill(bucket)
    complete = bucket.complete_upload

    def completing(key, upload, etags):
        end = complete(key, upload, etags)
        if key == STATE + "variance.safetensors":
            put(bucket, OUTPUT, model(9))
        return end

    bucket.complete_upload = completing
    finished = run(make_round(bucket, wait=False, spec=asked("FedAdam")), platform)
    assert finished.reason == "OutputExists"
    assert keys_under(bucket, STATE) == []
    assert bucket.stat(OUTPUT) is not None


def test_rerun_is_already_committed_until_base_changes(bucket, platform):
    fill(bucket)
    assert run(make_round(bucket, wait=False, spec=asked("FedAdam")), platform).succeeded
    again = run(make_round(bucket, wait=False, spec=asked("FedAdam"), rerun=True), platform)
    assert again.reason == "AlreadyCommitted"
    put(bucket, BASE, model(5))
    third = run(make_round(bucket, wait=False, spec=asked("FedAdam"), rerun=True), platform)
    assert third.reason == "OutputExists"
    assert BASE in third.message


def test_deleted_output_is_recomputed_with_state(bucket, platform):
    fill(bucket)
    assert run(make_round(bucket, wait=False, spec=asked("FedAdam")), platform).succeeded
    bits = loaded(bucket, OUTPUT)
    bucket.delete([OUTPUT])
    again = make_round(bucket, wait=False, spec=asked("FedAdam"))
    again.prepare_rerun()
    assert run(again, platform).succeeded
    assert loaded(bucket, OUTPUT) == bits
    assert verify(bucket, bucket, OUTPUT).difference is None


def lose(bucket, what):
    """Damage FedAdam's committed state, and return the key of the affected vector."""
    momentum, variance = (f"{STATE}{name}.safetensors" for name in ("momentum", "variance"))
    match what:
        case "missing":
            bucket.delete([momentum])
        case "another round's":
            other = asked("FedAdam", 2, output_key="other.safetensors")
            assert run(make_round(bucket, "uid-9", wait=False, spec=other), platform_of(bucket))
            bucket.put(momentum, bucket.get("state/2/momentum.safetensors"))
        case "no safetensors":
            bucket.put(variance, b"{}")
            return variance
    return momentum


def test_failed_round_price_includes_state(bucket):
    def killed(_task, _number):
        raise OutOfMemory("killed")

    fill(bucket)
    reported = []
    round_ = make_round(bucket, wait=False, price=reported.append, spec=asked("FedAdam"))
    assert not run(round_, InlinePlatform(bucket.origin, killed)).succeeded
    assert [len(one["state"]) for one in reported] == [2]


def platform_of(bucket):
    return InlinePlatform(bucket.origin)


@crossed(what=["missing", "another round's", "no safetensors"], uid=["uid-1", "uid-2"])
def test_incomplete_state_is_not_already_committed(bucket, platform, uid, what):
    """The next round could not start from it. The suggested fix recomputes model and state."""
    fill(bucket)
    assert run(make_round(bucket, wait=False, spec=asked("FedAdam")), platform).succeeded
    states = [f"{STATE}{name}.safetensors" for name in ("momentum", "variance")]
    bits = [loaded(bucket, key) for key in (OUTPUT, *states)]
    lost = lose(bucket, what)

    def again():
        round_ = make_round(bucket, uid, wait=False, spec=asked("FedAdam"), rerun=True)
        round_.prepare_rerun()
        return run(round_, platform)

    finished = again()
    assert (finished.succeeded, finished.reason) == (False, "OutputExists")
    assert re.search(f"incomplete.*{lost}", finished.message)
    assert loaded(bucket, OUTPUT) == bits[0]
    bucket.delete([OUTPUT, *states])
    assert again().succeeded
    assert [loaded(bucket, key) for key in (OUTPUT, *states)] == bits


def test_restored_vector_is_valid_with_any_etag(bucket, platform):
    fill(bucket)
    assert run(make_round(bucket, wait=False, spec=asked("FedAdam")), platform).succeeded
    key = STATE + "momentum.safetensors"
    body, etag = bucket.get(key), bucket.stat(key).etag
    bucket.delete([key])
    bucket.put(key, body)
    assert bucket.stat(key).etag != etag
    again = run(make_round(bucket, wait=False, spec=asked("FedAdam"), rerun=True), platform)
    assert again.reason == "AlreadyCommitted"


@pytest.mark.timeout(30)
def test_orphaned_state_of_later_revision_is_replaced(bucket, platform):
    """The state belongs to revision 2, whereas the rerun has only revision 1."""
    fill(bucket)
    whole = bucket.get(f"{PREFIX}1.safetensors")
    changed(bucket, f"{PREFIX}1.safetensors", "layer.weight", 9, np.nan)
    assert run(make_round(bucket, wait=False, spec=asked("FedAdam")), platform).succeeded
    assert document(bucket)["plan"]["revision"] == 2
    bucket.put(f"{PREFIX}1.safetensors", whole)
    bucket.delete([OUTPUT, OUTPUT + ".manifest.json"])
    again = make_round(bucket, wait=False, spec=asked("FedAdam"), rerun=True)
    again.prepare_rerun()
    assert run(again, platform).succeeded
    assert document(bucket)["plan"]["revision"] == 1
    assert verify(bucket, bucket, OUTPUT).difference is None


@pytest.mark.parametrize("name", ["momentum", "variance"])
def test_lost_state_upload_starts_new_revision(bucket, name):
    """The store drops it after all parts are uploaded. Completed vectors are replaced."""
    fill(bucket)
    key = f"{STATE}{name}.safetensors"
    complete, dropped = bucket.complete_upload, []

    def completing(where, upload, etags):
        if where == key and not dropped:
            dropped.append(upload)
            bucket.abort_upload(key, upload)
        return complete(where, upload, etags)

    bucket.complete_upload = completing
    clock = Clock(step=1.0)
    round_ = make_round(bucket, wait=False, clock=clock, spec=asked("FedAdam"))
    finished = run(round_, InlinePlatform(bucket.origin))
    assert finished.succeeded, finished
    assert dropped
    assert document(bucket)["plan"]["revision"] == 2
    assert verify(bucket, bucket, OUTPUT).difference is None
    for one in (OUTPUT, *keys_under(bucket, STATE)):
        assert bucket.list_uploads(one) == []


FEW_TENSORS = {name: LAYOUT[name] for name in ("embed", "counter", "layer.weight")}
"""The time of a sweep grows with the square of its operations, and each tensor adds reads."""


class World:
    """A store with a base and three updates, of which the second may hold a NaN."""

    def __init__(self, exclude=False):
        self.store = MemoryStore(min_part=MIN_PART)
        self.bucket = self.store.bucket("federation")
        fill(self.bucket, layout=FEW_TENSORS)
        if exclude:
            changed(self.bucket, f"{PREFIX}1.safetensors", "layer.weight", 9, np.nan)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.store.close()

    def check(self):
        bucket = self.bucket
        assert verify(bucket, bucket, OUTPUT).difference is None
        assert keys_under(bucket, OUTPUT) == [OUTPUT, OUTPUT + ".manifest.json"]
        states = [f"{STATE}{name}.safetensors" for name in ("momentum", "variance")]
        assert keys_under(bucket, STATE) == states
        for key in (OUTPUT, *states):
            assert bucket.list_uploads(key) == []
        stored = document(bucket)
        assert [row["etag"] for row in stored["state"]] == [bucket.stat(key).etag for key in states]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("exclude", "moment", "stride"),
    [
        (False, "after", 7),
        soak(False, "after", 1),
        soak(False, "before", 1),
        soak(True, "before", 1),
        soak(True, "after", 1),
    ],
)
def test_crash_at_every_operation(exclude, moment, stride):
    """The crash points include those between two Complete requests."""
    wanted = asked("FedAdam")
    with World(exclude) as world, Process(world.store, spec=wanted) as process:
        process.run()
        assert process.finished.succeeded
        world.check()
        assert len(document(world.bucket)["plan"]["shards"]) == 2
        operations = process.operations
    completes = [i for i, (op, _) in enumerate(operations) if "complete" in op.lower()]
    assert len(completes) == 3, {op for op, _ in operations}
    for number in sorted({*range(0, len(operations), stride), *completes}):
        with World(exclude) as world:
            with Process(world.store, at=(number, moment), spec=wanted) as first:
                first.run()
            with Process(world.store, rerun=True, spec=wanted) as second:
                second.run()
                reported = (number, first.operations[-1], second.finished)
                assert second.finished.succeeded, reported
            world.check()


@pytest.mark.timeout(300)
@sampled(7)
def test_deletion_after_crash_completes_or_cleans_up(stride):
    wanted = asked("FedAdam")
    with World() as world, Process(world.store, spec=wanted) as process:
        process.run()
        operations = process.operations
    ends = set()
    for number in range(0, len(operations), stride):
        with World() as world:
            with Process(world.store, at=(number, "after"), spec=wanted) as first:
                first.run()
            with Process(world.store, prepare_rerun=False, spec=wanted) as second:
                finished = run(second.round, second.platform, intent=lambda: Intent.DELETE)
            ends.add(finished.succeeded)
            if finished.succeeded:
                world.check()
            else:
                assert_nothing(world.bucket)
                assert keys_under(world.bucket, OUTPUT + ".round/") == []
    assert ends == {True, False}


def test_state_parts_reach_minimum_size_with_mixed_dtypes():
    runs = (
        Run("F32", 0, 4000),
        Run("I64", 4000, 84_000),
        Run("F64", 84_000, 164_000),
        Run("BF16", 164_000, 170_000),
        Run("U8", 170_000, 200_000),
    )
    index = StateIndex(runs)
    for part_bytes in (8192, 8200, 20_000, 100_000):
        parts = cut(runs, 200_000, 0, part_bytes, StateCut(4096, 0))
        assert [part.start for part in parts] == [0, *(part.end for part in parts[:-1])]
        assert parts[-1].end == 200_000
        spans = [index.span(part.start, part.end) for part in parts]
        assert all(span >= 4096 for span in spans[:-1])
        assert spans[-1] > 0
        for part in parts[:-1]:
            run_ = next(one for one in runs if one.start < part.end <= one.end)
            assert (part.end - run_.start) % DTYPES[run_.dtype] == 0

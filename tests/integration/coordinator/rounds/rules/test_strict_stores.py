"""Rounds on stores that fail a Complete, need equal part sizes or show a corrupted record."""

import asyncio
import json
from itertools import count

import pytest
import safetensors
from support import patch_kit
from support import server_step_rounds as stateful
from support import split_rounds as split
from support.inline_platform import InlinePlatform
from support.round_kit import (
    MANY_PARTS,
    NO_PAUSES,
    OUTPUT,
    PREFIX,
    Clock,
    document,
    keys_under,
    make_round,
    run,
    spec,
    upload_checkpoint,
)
from support.sweeps import crossed

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.planning.equal_parts import are_equal, part_sizes
from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.base import FunctionFailed
from gradsharding._coordinator.rounds.rules.complete import MAX_PART_REJECTIONS, MAX_UNCLEAR
from gradsharding._coordinator.rounds.rules.revise import UPLOADS_LOST
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._shared.store import Completion
from gradsharding._tools.verification.verify import verify

MOMENTUM, VARIANCE = "state/1/momentum.safetensors", "state/1/variance.safetensors"
FLOATS = {"w": ("F32", (9001,))}
OUTPUTS = [OUTPUT, MOMENTUM, VARIANCE, split.FILES[1], split.INDEX]


class Crash(BaseException):
    pass


def prepare(bucket, key):
    """Upload the updates of a round that writes this key, and return its spec."""
    if key in (*split.FILES, split.INDEX):
        split.fill(bucket)
        return split.asked()
    if key == patch_kit.PATCH:
        patch_kit.fill(bucket)
        return patch_kit.patch_spec()
    stateful.fill(bucket, layout=FLOATS)
    return stateful.asked("FedAdam")


def go(bucket, platform, wanted, **options):
    round_ = make_round(bucket, wait=False, spec=wanted, clock=Clock(step=4.0), **options)
    return run(round_, platform)


def fail_uploads(store, key, result, uploads=1):
    """Fail every Complete of the first uploads of a key. Return the attempts, by upload."""
    attempts = {}

    def on_complete(completed, upload):
        if completed != key or (upload not in attempts and len(attempts) == uploads):
            return None
        attempts[upload] = attempts.get(upload, 0) + 1
        return result

    store.on_complete = on_complete
    return attempts


def interrupt_complete(store, bucket, key):
    """Crash the store in the first Complete of a key: as in MinIO, the upload loses its parts.

    Return a list that receives the upload.
    """
    damaged = []

    def on_complete(completed, upload):
        if completed != key or damaged:
            return None
        damaged.append(store.content(bucket.name).upload(upload, key))
        damaged[0].parts.clear()
        return Completion.UNCLEAR

    store.on_complete = on_complete
    return damaged


def revision_of(bucket, wanted):
    return document(bucket, f"{wanted.output.key}.manifest.json")["plan"]["revision"]


def assert_succeeded(bucket, wanted, finished):
    assert finished.succeeded, finished
    assert verify(bucket, bucket, wanted.output.key).difference is None
    assert bucket.store.content(bucket.name).uploads == {}


@pytest.mark.parametrize("key", OUTPUTS)
def test_conflict_starts_new_upload(bucket, platform, key):
    wanted = prepare(bucket, key)
    attempts = fail_uploads(bucket.store, key, Completion.CONFLICT)
    assert_succeeded(bucket, wanted, go(bucket, platform, wanted))
    assert list(attempts.values()) == [1]


@pytest.mark.parametrize("hook", ["before", "after"])
@pytest.mark.parametrize(
    ("key", "result"),
    [
        (OUTPUT, Completion.CONFLICT),
        (VARIANCE, Completion.CONFLICT),
        (split.FILES[1], Completion.CONFLICT),
        (OUTPUT, Completion.INVALID_PART),
    ],
)
def test_replacing_an_upload_survives_crash(bucket, platform, key, result, hook):
    wanted = prepare(bucket, key)
    fail_uploads(bucket.store, key, result)

    def crash(operation, _key):
        if operation == "abort_upload":
            setattr(bucket.store, hook, lambda _operation, _key: None)
            raise Crash

    setattr(bucket.store, hook, crash)
    with pytest.raises(Crash):
        go(bucket, platform, wanted)
    assert_succeeded(bucket, wanted, go(bucket, platform, wanted))


@pytest.mark.parametrize("key", [OUTPUT, VARIANCE, split.FILES[1]])
def test_persistent_error_in_200_starts_new_upload(bucket, platform, key):
    wanted = prepare(bucket, key)
    attempts = fail_uploads(bucket.store, key, Completion.UNCLEAR)
    assert_succeeded(bucket, wanted, go(bucket, platform, wanted))
    assert list(attempts.values()) == [MAX_UNCLEAR]


@pytest.mark.parametrize("result", sorted(set(Completion) - {Completion.INVALID_PART}, key=str))
def test_complete_without_output_is_bounded(bucket, platform, result):
    wanted = prepare(bucket, OUTPUT)
    attempts = fail_uploads(bucket.store, OUTPUT, result, uploads=100)
    assert go(bucket, platform, wanted).reason == "UploadLost"
    assert len(attempts) == UPLOADS_LOST + 1
    assert max(attempts.values()) <= MAX_UNCLEAR + 1
    assert keys_under(bucket, "state/") == []
    assert bucket.store.content(bucket.name).uploads == {}


@pytest.mark.parametrize(
    ("key", "revision"),
    [
        (MOMENTUM, 1),  # no output is complete, so the shards can run again
        (VARIANCE, 2),
        (OUTPUT, 2),
        (patch_kit.PATCH, 2),
        (split.FILES[1], 2),
        (split.INDEX, 1),  # the coordinator writes its only part
    ],
)
def test_round_survives_store_crash_during_complete(store, bucket, platform, key, revision):
    wanted = prepare(bucket, key)
    interrupt_complete(store, bucket, key)
    assert_succeeded(bucket, wanted, go(bucket, platform, wanted))
    assert revision_of(bucket, wanted) == revision


@pytest.mark.parametrize("has_state", [False, True])
def test_first_upload_that_never_completes_is_replaced(store, bucket, platform, has_state):
    stateful.fill(bucket, layout=FLOATS)
    wanted = stateful.asked("FedAdam") if has_state else spec()
    attempts = fail_uploads(store, MOMENTUM if has_state else OUTPUT, Completion.INVALID_PART)
    assert_succeeded(bucket, wanted, go(bucket, platform, wanted))
    assert list(attempts.values()) == [MAX_PART_REJECTIONS + 1]
    assert revision_of(bucket, wanted) == 2


def test_upload_that_takes_no_more_parts_is_replaced(store, bucket):
    wanted = prepare(bucket, MOMENTUM)
    damaged = interrupt_complete(store, bucket, MOMENTUM)

    def fail_on_damaged_upload(task, _number):
        if damaged and task.revision == 1:
            raise FunctionFailed("the store responded to UploadPart with 500")

    platform = InlinePlatform(bucket.origin, fail_on_damaged_upload)
    assert_succeeded(bucket, wanted, go(bucket, platform, wanted))
    assert revision_of(bucket, wanted) == 2


@pytest.mark.parametrize("key", [MOMENTUM, OUTPUT])
def test_store_that_always_rejects_parts_fails_the_round(store, bucket, platform, key):
    wanted = prepare(bucket, key)
    attempts = fail_uploads(store, key, Completion.INVALID_PART, uploads=100)
    finished = go(bucket, platform, wanted)
    assert finished.reason == "PartsRejected"
    assert key in finished.message
    assert list(attempts.values()) == [MAX_PART_REJECTIONS + 1] * (UPLOADS_LOST + 1)
    assert keys_under(bucket, "state/") == []
    assert store.content(bucket.name).uploads == {}


EQUAL_LAYOUTS = {
    "F32": {"w": ("F32", (15_001,)), "b": ("F32", (7,))},
    "BF16": {"w": ("BF16", (30_001,))},
    "F64": {"w": ("F64", (9001,))},
    "integers-first": {"n": ("I64", (40,)), "w": ("F32", (15_001,))},
    "mask-last": {"w": ("F16", (30_001,)), "mask": ("BOOL", (41,))},
}


def sized(part_bytes):
    return Tuning(min_part=4096, sizing=Sizing(part_bytes, 1 << 20, 4))


@crossed(layout=EQUAL_LAYOUTS, part_bytes=[4096, 9001, 35_003])
def test_state_has_equal_parts(bucket, platform, layout, part_bytes):
    bucket.store.equal_parts = True
    stateful.fill(bucket, layout=EQUAL_LAYOUTS[layout])
    wanted = stateful.asked("FedAdam")
    assert_succeeded(bucket, wanted, go(bucket, platform, wanted, tuning=sized(part_bytes)))
    assert len(document(bucket)["parts"]) > 1
    for key in (OUTPUT, MOMENTUM, VARIANCE):
        assert "w" in dict(safetensors.deserialize(bucket.get(key)))


def test_next_round_reads_padded_state(bucket, platform):
    bucket.store.equal_parts = True
    stateful.fill(bucket, layout=EQUAL_LAYOUTS["BF16"])
    assert go(bucket, platform, stateful.asked("FedAdam"), tuning=MANY_PARTS).succeeded
    second = stateful.asked(
        "FedAdam", 2, "state/1/", aggregation={"base": {"key": OUTPUT}}, output_key="m.safetensors"
    )
    assert_succeeded(bucket, second, go(bucket, platform, second, tuning=MANY_PARTS))


@pytest.mark.parametrize("part_bytes", [4097, 4102])
@pytest.mark.parametrize("is_split", [False, True])
def test_mixed_dtypes_have_equal_parts(bucket, platform, is_split, part_bytes):
    bucket.store.equal_parts = True
    layout = {f"{dtype}{i}": (dtype, (3001,)) for dtype in ("F64", "F32", "F16") for i in range(3)}
    for client in range(2):
        values = {name: array for name, (_, array) in stateful.model(client, None, layout).items()}
        upload_checkpoint(bucket, str(client), values)
    wanted = split.asked() if is_split else spec()
    if not is_split:
        bucket.delete(keys_under(bucket, PREFIX))
        stateful.fill(bucket, layout=layout)
    assert_succeeded(bucket, wanted, go(bucket, platform, wanted, tuning=sized(part_bytes)))


def test_first_rejection_of_unequal_parts_ends_round(bucket, platform):
    bucket.store.equal_parts = True
    stateful.fill(bucket, layout={"a": ("F32", (6000,)), "b": ("F16", (12_000,))})
    attempts = []
    bucket.store.on_complete = lambda key, _upload: attempts.append(key)
    finished = go(bucket, platform, stateful.asked("FedAdam"), tuning=MANY_PARTS)
    assert finished.reason == "PartsRejected"
    assert "equal part sizes" in finished.message
    assert MOMENTUM in finished.message
    assert attempts == [MOMENTUM]
    assert bucket.store.content(bucket.name).uploads == {}


def test_lost_unequal_part_is_uploaded_again(bucket, platform):
    stateful.fill(bucket, layout={"a": ("F32", (6000,)), "b": ("F16", (12_000,))})
    wanted = stateful.asked("FedAdam")

    def lose_part(key, upload):
        bucket.store.on_complete = lambda _key, _upload: None
        del bucket.store.content(bucket.name).upload(upload, key).parts[1]

    bucket.store.on_complete = lose_part
    round_ = make_round(bucket, wait=False, spec=wanted, tuning=MANY_PARTS)
    round_.reconcile(Calls())
    plan = round_.reconcile(Calls()).plan
    assert not are_equal(part_sizes(plan)[MOMENTUM])
    assert_succeeded(bucket, wanted, run(round_, platform))


def test_rejected_plan_writes_back_off(bucket, platform):
    wanted = prepare(bucket, OUTPUT)
    bucket.put_new = lambda _key, _body: False
    driver = RoundDriver(make_round(bucket, wait=False, spec=wanted), platform, pauses=NO_PAUSES)

    async def delays():
        return [(await driver.step())[0].delay for _ in range(32)]

    found = asyncio.run(delays())
    assert found == sorted(found)
    assert (found[0], found[-1]) == (0, 30)


def test_corrupted_record_does_not_reach_manifest(bucket, platform):
    """The round reads a record with another digest before any replacement arrives."""
    wanted, writes, wrong = prepare(bucket, OUTPUT), count(), "0" * 64

    def corrupt(operation, key):
        if operation == "http PUT" and next(writes) == 0:
            record = bucket.get(key)
            digest = json.loads(record)["parts"][0]["sha256"]
            bucket.put(key, record.replace(digest.encode(), wrong.encode()))

    bucket.store.after = corrupt
    assert_succeeded(bucket, wanted, go(bucket, platform, wanted))
    assert wrong not in json.dumps(document(bucket))

"""A paused or concurrent writer never overwrites a newer pointer."""

import json
from hashlib import sha256

import pytest
from support.memory_store import MemoryStore
from support.pointers import write_pointer
from support.series_kit import POINTER, series

from gradsharding._coordinator.series.actions import OwnedRound
from gradsharding._coordinator.series.pointer.desired import Announcement
from gradsharding._coordinator.series.progress import RoundEnd
from gradsharding._coordinator.series.session import PointerChanged, SeriesSession
from gradsharding._coordinator.series.stepping.step import DeleteRound, SeriesStepper
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.api.series import load_series, parse_series
from gradsharding.errors import ResourceError, StoreUnreachable

COLLECTING, AGGREGATING = SeriesState.COLLECTING, SeriesState.AGGREGATING
SERIES = load_series(json.dumps(series()), "series.yaml")


@pytest.fixture
def bucket():
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        bucket.put("digits/0.safetensors", b"model")
        yield bucket


def runner(bucket, **changes):
    """Return a session that has read the pointer and the progress."""
    session = SeriesSession(parse_series(series(**changes)), bucket, bucket, bucket)
    session.read_pointer()
    session.observe()
    return session


def step(session, *rounds):
    stepper = SeriesStepper(session, in_process=False)
    return stepper.step(session.series, {one.number: one for one in rounds}, (-1, 1))


def running(is_collecting):
    return OwnedRound(1, "uid", 1, None, SERIES.round(1, None), is_collecting, opened=9.0)


def position(bucket):
    found = Pointer.from_json(bucket.get(POINTER), POINTER)
    return found.state, found.round


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("late", [COLLECTING, AGGREGATING])
def test_paused_writer_keeps_newer_pointer(bucket, exists, late):
    if exists:
        write_pointer(bucket, SERIES, COLLECTING, 1, deadline=9.0)
    paused = runner(bucket)
    write_pointer(bucket, SERIES, COLLECTING, 2)
    with pytest.raises(PointerChanged):
        paused.publish(Announcement(late, 1))
    assert position(bucket) == (COLLECTING, 2)


def test_lost_write_ends_the_step_and_the_overtaken_runner_yields(bucket):
    paused = runner(bucket)

    def before(op, key):
        if key == POINTER and op == "put_new":
            bucket.store.before = lambda _op, _key: None
            write_pointer(bucket, SERIES, COLLECTING, 3)

    bucket.store.before = before
    commands = [step(paused, running(True)).command for _ in range(3)]
    assert commands == [None, None, DeleteRound(running(True))]
    assert step(paused).position.reason == "PointerTaken"
    assert position(bucket) == (COLLECTING, 3)


def test_write_with_lost_response_is_not_taken_for_another_runners(bucket):
    one = runner(bucket)

    def after(op, key):
        if key == POINTER and op == "put_new":
            bucket.store.after = lambda _op, _key: None
            raise StoreUnreachable

    bucket.store.after = after
    with pytest.raises(StoreUnreachable):
        step(one, running(True))
    assert step(one, running(True)).position.reason == "Collecting"
    assert not one.has_rival


def test_pointer_moves_back_only_to_collecting(bucket):
    write_pointer(bucket, SERIES, COLLECTING, 3)
    again = runner(bucket)
    step(again, running(False))
    assert position(bucket) == (COLLECTING, 3)
    step(again, running(True))
    assert position(bucket) == (COLLECTING, 1)
    assert again.pointer.stored.deadline == 9.0 + 60


@pytest.mark.parametrize("until", [COLLECTING, AGGREGATING, SeriesState.FAILED])
def test_final_state_overwrites_later_round(bucket, until):
    """As after onRoundFailure changed to Stop. Clients would otherwise wait forever."""
    write_pointer(bucket, SERIES, until, 3)
    step(runner(bucket), OwnedRound(1, "uid", 1, RoundEnd.FAILED))
    assert position(bucket) == (SeriesState.FAILED, 1)


def test_attempts_with_equal_deadlines_are_distinguished(bucket):
    one, spec = runner(bucket), SERIES.round(1, None)
    one.publish(Announcement(COLLECTING, 1, 9.0, "first"))
    document = {
        "outcome": "Failed",
        "spec_digest": spec.digest(),
        "excluded": [{"key": "a", "etag": "bad", "reason": "holds NaN"}],
    }
    bucket.put(f"{spec.output.key}.round/u/1/outcome.json", json.dumps(document).encode())
    one.publish(Announcement(COLLECTING, 1, 9.0, "second"))
    assert one.awaited_replacements() == ("bad",)


def test_multipart_model_has_composite_digest(bucket):
    key, digests = "digits/1/model.safetensors", [sha256(part).hexdigest() for part in (b"a", b"b")]
    bucket.put(key, b"ab")
    manifest = {
        "outcome": "Succeeded",
        "output": {"etag": bucket.stat(key).etag},
        "parts": [{"bytes": 1, "sha256": digest} for digest in digests],
    }
    bucket.put(f"{key}.manifest.json", json.dumps(manifest).encode())
    write_pointer(bucket, SERIES, COLLECTING, 2, 1)
    model = Pointer.from_json(bucket.get(POINTER), POINTER).model
    assert model.sha256 == sha256("".join(digests).encode()).hexdigest() + "-2"


def test_running_round_overwrites_failed_pointer(bucket):
    """This happens if ``spec.pointer`` is changed and then changed back."""
    mine = runner(bucket)
    mine.publish(Announcement(COLLECTING, 1, 9.0))
    mine.mark_deleted()
    assert position(bucket) == (SeriesState.FAILED, 1)
    mine = runner(bucket)
    step(mine, running(False))
    assert position(bucket) == (AGGREGATING, 1)


@pytest.mark.parametrize(("old", "new"), [(None, "Int8"), ("Int8", None), ("Int8", "Int4")])
def test_compression_changes_only_after_the_series_ends(bucket, old, new):
    first = runner(bucket, compression=old)
    first.publish(Announcement(COLLECTING, 1, 9.0))
    with pytest.raises(ResourceError, match=rf"spec\.compression is {old or 'unset'}"):
        runner(bucket, compression=new)
    first.mark_deleted()
    runner(bucket, compression=new).publish(Announcement(COLLECTING, 1, 9.0))
    assert Pointer.from_json(bucket.get(POINTER), POINTER).compression == new


def test_buffers_that_do_not_fit_are_rejected():
    template = {"aggregation": {"method": "FedAdam", "buffers": ["\u00e9" * 200] * 100}}
    assert parse_series(series(template=template)).compression is None  # sites do not need them
    with pytest.raises(ResourceError, match=r"^spec\.template\.aggregation\.buffers .*pointer"):
        parse_series(series(compression="Int8", template=template))


def instance_after(bucket, state, number):
    collecting = SERIES.round(number, None) if state is COLLECTING else None
    return write_pointer(bucket, SERIES, state, number, collecting=collecting).instance


def test_instance_lasts_for_the_whole_series(bucket):
    first = instance_after(bucket, COLLECTING, 1)
    assert first is not None
    later = [(AGGREGATING, 1), (SeriesState.FAILED, 1), (COLLECTING, 1), (COLLECTING, 2)]
    assert {instance_after(bucket, *place) for place in later} == {first}


@pytest.mark.parametrize("is_pointer_deleted", [True, False])
def test_series_that_is_created_again_has_another_instance(bucket, is_pointer_deleted):
    first = instance_after(bucket, COLLECTING, 1)
    instance_after(bucket, SeriesState.FAILED, 2)
    if is_pointer_deleted:
        bucket.delete([POINTER])
    assert instance_after(bucket, COLLECTING, 1) not in (first, None)


@pytest.mark.parametrize("first", [1, 5])
def test_instance_marks_a_continuation(bucket, first):
    parsed = parse_series(series(firstRound=first))
    pointer = write_pointer(bucket, parsed, COLLECTING, first, collecting=parsed.round(first, None))
    assert pointer.instance.startswith("continued-") == (first > 1)


def test_pointer_that_is_lost_in_a_later_round_announces_no_new_series(bucket):
    assert instance_after(bucket, COLLECTING, 2) is None

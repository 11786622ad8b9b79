"""A paused or concurrent writer never overwrites a newer pointer."""

import json
from hashlib import sha256

import pytest
from support.memory_store import MemoryStore
from support.series_kit import POINTER, series

from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.api.series import load_series, parse_series
from gradsharding.errors import ResourceError, StoreUnreachable
from gradsharding.series.pointer_writer import PointerWriter

COLLECTING, AGGREGATING = SeriesState.COLLECTING, SeriesState.AGGREGATING
SERIES = load_series(json.dumps(series()), "series.yaml")


@pytest.fixture
def bucket():
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        bucket.put("digits/0.safetensors", b"model")
        yield bucket


def writer(bucket, **changes):
    """Return a writer that has read the pointer."""
    one = PointerWriter(load_series(json.dumps(series(**changes)), "series.yaml"), bucket, bucket)
    one.read()
    return one


def position(bucket):
    found = Pointer.from_json(bucket.get(POINTER), POINTER)
    return found.state, found.round


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("late", [COLLECTING, AGGREGATING])
def test_paused_writer_keeps_newer_pointer(bucket, exists, late):
    if exists:
        writer(bucket).write(COLLECTING, 1, None, 9.0)
    paused, other = writer(bucket), writer(bucket)
    other.write(COLLECTING, 2, None, 9.0)
    paused.write(late, 1, None)
    assert position(bucket) == (COLLECTING, 2)


def test_writer_paused_during_put_keeps_newer_pointer(bucket):
    paused, other = writer(bucket), writer(bucket)

    def before(op, key):
        if key == POINTER and op == "put_new":
            bucket.store.before = lambda _op, _key: None
            other.write(COLLECTING, 3, None, 9.0)

    bucket.store.before = before
    paused.write(COLLECTING, 2, None, 9.0)
    assert position(bucket) == (COLLECTING, 3)


def test_conflict_requires_second_write(bucket):
    ahead, behind = writer(bucket), writer(bucket)
    assert behind.write(COLLECTING, 1, None, 9.0)
    assert not ahead.write(COLLECTING, 2, None, 9.0)
    assert position(bucket) == (COLLECTING, 1)
    assert ahead.write(COLLECTING, 2, None, 9.0)
    assert position(bucket) == (COLLECTING, 2)


def test_write_with_lost_response_succeeds(bucket):
    one = writer(bucket)

    def after(op, key):
        if key == POINTER and op == "put_new":
            bucket.store.after = lambda _op, _key: None
            raise StoreUnreachable

    bucket.store.after = after
    with pytest.raises(StoreUnreachable):
        one.write(COLLECTING, 1, None, 9.0)
    assert one.write(COLLECTING, 1, None, 9.0)


def test_pointer_moves_back_only_to_collecting(bucket):
    writer(bucket).write(COLLECTING, 3, None, 9.0)
    again = writer(bucket)
    again.write(AGGREGATING, 2, None)
    assert position(bucket) == (COLLECTING, 3)
    again.write(COLLECTING, 2, None, 9.0)
    assert position(bucket) == (COLLECTING, 2)


@pytest.mark.parametrize(
    ("state", "changes"),
    [
        (SeriesState.FINISHED, {"rounds": 2}),
        (
            SeriesState.FAILED,
            {},
        ),  # a skipped round, after onRoundFailure changed to Stop
    ],
)
@pytest.mark.parametrize("until", [COLLECTING, AGGREGATING, SeriesState.FAILED])
def test_final_state_overwrites_later_round(bucket, until, state, changes):
    """No write follows a final state, so clients would otherwise wait forever."""
    writer(bucket).write(until, 3, None)
    changed = writer(bucket, **changes)
    assert changed.write(state, 2, None)
    assert position(bucket) == (state, 2)


def test_attempts_with_equal_deadlines_are_distinguished(bucket):
    one, spec = writer(bucket), SERIES.round(1, None)
    one.write(COLLECTING, 1, None, 9.0, "first")
    document = {
        "outcome": "Failed",
        "spec_digest": spec.digest(),
        "excluded": [{"key": "a", "etag": "bad", "reason": "holds NaN"}],
    }
    bucket.put(f"{spec.output.key}.round/u/1/outcome.json", json.dumps(document).encode())
    one.write(COLLECTING, 1, None, 9.0, "second")
    assert one.unusable == ("bad",)


def test_multipart_model_has_composite_digest(bucket):
    key, digests = "digits/1/model.safetensors", [sha256(part).hexdigest() for part in (b"a", b"b")]
    bucket.put(key, b"ab")
    manifest = {
        "outcome": "Succeeded",
        "output": {"etag": bucket.stat(key).etag},
        "parts": [{"bytes": 1, "sha256": digest} for digest in digests],
    }
    bucket.put(f"{key}.manifest.json", json.dumps(manifest).encode())
    writer(bucket).write(COLLECTING, 2, 1)
    model = Pointer.from_json(bucket.get(POINTER), POINTER).model
    assert model.sha256 == sha256("".join(digests).encode()).hexdigest() + "-2"


def test_running_round_overwrites_failed_pointer(bucket):
    """This happens if ``spec.pointer`` is changed and then changed back."""
    mine = writer(bucket)
    mine.write(COLLECTING, 1, None, 9.0)
    mine.mark_deleted()
    assert position(bucket) == (SeriesState.FAILED, 1)
    mine = writer(bucket)
    assert mine.write(AGGREGATING, 1, None)
    assert position(bucket) == (AGGREGATING, 1)


@pytest.mark.parametrize(("old", "new"), [(None, "Int8"), ("Int8", None), ("Int8", "Int4")])
def test_compression_changes_only_after_the_series_ends(bucket, old, new):
    first = writer(bucket, compression=old)
    first.write(COLLECTING, 1, None, 9.0)
    with pytest.raises(ResourceError, match=rf"spec\.compression is {old or 'unset'}"):
        writer(bucket, compression=new)
    first.mark_deleted()
    assert writer(bucket, compression=new).write(COLLECTING, 1, None, 9.0)
    assert Pointer.from_json(bucket.get(POINTER), POINTER).compression == new


def test_buffers_that_do_not_fit_are_rejected():
    template = {"aggregation": {"method": "FedAdam", "buffers": ["\u00e9" * 200] * 100}}
    assert parse_series(series(template=template)).compression is None  # sites do not need them
    with pytest.raises(ResourceError, match=r"^spec\.template\.aggregation\.buffers .*pointer"):
        parse_series(series(compression="Int8", template=template))

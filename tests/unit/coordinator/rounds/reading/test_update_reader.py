"""UpdateReader hides how many objects an update consists of."""

from contextlib import contextmanager
from datetime import timedelta

import pytest
from support.update_files import update

from gradsharding._coordinator.planning.inputs.participant import Participant, UpdateObject
from gradsharding._coordinator.rounds.reading.update_reader import UpdateReader, clip
from gradsharding.errors import ObjectGone, UpdateError
from gradsharding.formats import FRONT_BYTES, safetensors
from gradsharding_reducer.task import Extent

EXTENTS = (Extent(0, 4, 0, 2), Extent(4, 4, 1, 0), Extent(8, 2, 0, 6))


@pytest.fixture
def objects(bucket):
    bucket.put("u/0", b"..abcdij")
    bucket.put("u/1", b"efgh")
    return [UpdateObject(key, bucket.stat(key).etag) for key in ("u/0", "u/1")]


@pytest.mark.parametrize(
    ("start", "end"), [(0, 10), (3, 5), (5, 7), (4, 8), (7, 10), (9, 10), (2, 2)]
)
def test_range_may_span_objects(bucket, objects, start, end):
    assert UpdateReader(bucket, objects).read(EXTENTS, start, end) == b"abcdefghij"[start:end]


def test_an_extent_keeps_its_object_when_it_is_clipped():
    assert clip(EXTENTS, 3, 9) == (Extent(3, 1, 0, 5), Extent(4, 4, 1, 0), Extent(8, 1, 0, 6))


def test_overwritten_object_is_not_read(bucket, objects):
    reader = UpdateReader(bucket, objects)
    bucket.put("u/1", b"EFGH")
    assert reader.read(EXTENTS, 0, 4) == b"abcd"
    with pytest.raises(ObjectGone):
        reader.read(EXTENTS, 3, 5)


def test_a_task_gets_every_object(bucket, objects):
    sources = UpdateReader(bucket, objects).sources(timedelta(minutes=1))
    assert [source.etag for source in sources] == [one.etag for one in objects]
    assert ["/u/0?" in sources[0].url, "/u/1?" in sources[1].url] == [True, True]


def test_the_header_of_one_object(bucket, objects):
    body = update(w=("F32", 4, [1]))
    bucket.put("u/2.safetensors", body)
    reader = UpdateReader(
        bucket, [*objects, UpdateObject("u/2.safetensors", bucket.stat("u/2.safetensors").etag)]
    )
    expected = safetensors.parse(
        body[: safetensors.header_length(body, len(body), 1 << 20)], len(body)
    )
    assert reader.header(2, len(body), 1 << 20) == expected
    with pytest.raises(UpdateError, match="limit"):
        reader.header(2, len(body), 20)
    with pytest.raises(UpdateError):
        reader.header(1, 4, 1 << 20, format_=safetensors)


def test_buffers_are_reserved_one_at_a_time(bucket):
    """A header longer than the first read is read again from the start."""
    held = []

    @contextmanager
    def room(count):
        held.append(count)
        assert len(held) == 1
        taken.append(count)
        yield
        held.pop()

    taken = []
    body = update(**{f"tensor{i}": ("F32", 4, [1]) for i in range(2000)})
    bucket.put("long.safetensors", body)
    reader = UpdateReader(
        bucket, [UpdateObject("long.safetensors", bucket.stat("long.safetensors").etag)]
    )
    header = reader.header(0, len(body), 1 << 20, room=room)
    assert taken == [FRONT_BYTES, header.data_start]
    assert len(header.tensors) == 2000


def test_single_file_participant_has_one_object():
    person = Participant("key", "etag", "version", 1, (Extent(0, 4, 0, 0),))
    assert person.objects == (UpdateObject("key", "etag", "version"),)

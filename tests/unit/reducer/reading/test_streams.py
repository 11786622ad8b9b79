"""Streamed reads: one request per object, with the response consumed block by block."""

import threading
from dataclasses import replace

import pytest
from support.reducer.object_server import ObjectServer, reply
from support.reducer.shards import make_shard
from support.sweeps import crossed

from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.s3_client import RetryPolicy
from gradsharding_reducer.reading.blocks import Block
from gradsharding_reducer.reading.streams import Turns, stretch_ends
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import MAX_GAP, Extent, Method, Outcome, Run

QUICK = RetryPolicy(tries=4, first_delay=0.01, longest_delay=0.02)
TENSORS = [("F32", 40_000), ("BF16", 7_001), ("F32", 9_000)]


@pytest.fixture
def server():
    with ObjectServer() as running:
        yield running


def run(server, task, **options):
    return reduce(task, AllowedOrigins((server.origin,)), retry_policy=QUICK, **options)


def body_of(server, result):
    return b"".join(server.objects[f"part-{part.number}"] for part in result.parts)


def gets(server, count):
    return [server.count("GET", f"update-{i}") for i in range(count)]


def ranges(server):
    """Return the Range headers, sorted because threads send them in any order."""
    return sorted(headers["Range"] for headers in server.headers if "Range" in headers)


@crossed(method=["FedAvg", "FedMedian"], prefetch=[1, 3, 7])
def test_each_object_is_requested_once(server, prefetch, method):
    """Over several parts of several blocks, whichever thread reads them."""
    shard = make_shard(
        server, TENSORS, [1] * 4, 60_000, range_bytes=8192, prefetch=prefetch, is_streamed=True
    )
    result = run(server, replace(shard.task, method=Method(method)))
    assert (result.outcome, len(result.parts), result.retries) == (Outcome.DONE, 4, 0)
    assert gets(server, 4) == [1] * 4
    assert result.gets == 4
    streamed = body_of(server, result)
    if method == "FedAvg":
        assert streamed == shard.header + shard.expected
    by_ranges = replace(shard.task, method=Method(method), tuning=replace(shard.task.tuning, is_streamed=False))  # fmt: skip
    assert body_of(server, run(server, by_ranges)) == streamed
    assert min(gets(server, 4)) > 10


def test_reordered_tensors_need_one_request_per_stretch(server):
    shard = make_shard(
        server, TENSORS, [1, 2], 60_000, range_bytes=8192, orders=[(0, 1, 2), (2, 0, 1)],
        is_streamed=True,
    )  # fmt: skip
    assert body_of(server, run(server, shard.task)) == shard.header + shard.expected
    assert gets(server, 2) == [1, 2]


def test_only_the_tasks_bytes_are_requested(server):
    shard = make_shard(server, [("F32", 30_000)], [1, 2], 40_000, is_streamed=True)
    run(server, replace(shard.task, parts=shard.task.parts[:2]))
    assert ranges(server) == ["bytes=8-80007", "bytes=9-80008"]


def test_interrupted_response_resumes_at_first_missing_byte(server):
    shard = make_shard(
        server, [("F32", 30_000)], [1, 2], 40_000, range_bytes=8192, is_streamed=True
    )
    whole = server.objects["update-1"]

    def breaks_off(handler):
        """Send 50,000 of 120,000 bytes, like a store that times out an idle response."""
        etag = shard.task.sources[1].objects[0].etag
        headers = {"ETag": f'"{etag}"', "Content-Range": f"bytes 9-120008/{len(whole)}"}
        reply(handler, 206, whole[9:50_009], {**headers, "Content-Length": "120000"})
        handler.close_connection = True

    server.faults = lambda method, path, nth: (
        breaks_off if (method, path, nth) == ("GET", "update-1", 1) else None
    )
    result = run(server, shard.task)
    assert (result.gets, result.retries) == (3, 1)
    assert body_of(server, result) == shard.header + shard.expected
    again = "bytes=50009-120008"
    assert ranges(server) == sorted(["bytes=8-120007", "bytes=9-120008", again])


def test_cancelling_wakes_waiting_reader():
    stop = Cancellation()
    turns = Turns(2, stop)
    ended = []

    def wait():
        try:
            with turns.turn(1, 1):
                ended.append("had its turn")
        except Exception as error:  # noqa: BLE001 - checked below
            ended.append(type(error).__name__)

    thread = threading.Thread(target=wait)
    thread.start()
    stop.cancel()
    thread.join(10)
    assert ended == ["Refused"]


def test_stretch_ends_at_long_gap_or_long_copied_block():
    runs = (Run("F32", 0, 400),)

    def block(start, end, copied=False):
        return Block(start, end, 0 if copied else 1, runs, 0)

    assert list(stretch_ends([], through_copied=False)) == []
    far = MAX_GAP + 20
    blocks = [
        block(0, 4), block(4, 8, copied=True), block(8, 12), block(12, far, copied=True),
        block(far, far + 4), block(far + 8, far + 12), block(3 * far, 3 * far + 4),
    ]  # fmt: skip
    pairs = zip(blocks, stretch_ends(blocks, through_copied=False), strict=True)
    assert [blocks.index(end) for block, end in pairs if not block.is_copied] == [2, 2, 5, 5, 6]
    ends = stretch_ends(blocks, through_copied=True)
    assert [blocks.index(end) for end in ends] == [5, 5, 5, 5, 5, 5, 6]


def spread(server, gap, is_streamed, range_bytes=8192):
    """Return a shard whose one update stores its 12 tensors of 1 KiB ``gap`` bytes apart."""
    shard = make_shard(
        server, [("F32", 12 * 256)], [1], 60_000, range_bytes=range_bytes, is_streamed=is_streamed
    )
    starts = range(0, 12 * 1024, 1024)
    etag = server.put("update-0", b"".join(shard.updates[0][at : at + 1024] + b"\xff" * gap for at in starts))  # fmt: skip
    (source,) = shard.task.sources
    source = replace(
        source,
        objects=(replace(source.objects[0], etag=etag),),
        extents=tuple(Extent(at, 1024, 0, i * (1024 + gap)) for i, at in enumerate(starts)),
    )
    return replace(shard, task=replace(shard.task, sources=(source,)))


@pytest.mark.parametrize(
    ("gap", "is_streamed", "requests"),
    [(1, False, 2), (MAX_GAP, False, 2), (MAX_GAP, True, 1), (MAX_GAP + 1, False, 12), (MAX_GAP + 1, True, 12)],
)  # fmt: skip
def test_nearby_ranges_share_a_request(server, gap, is_streamed, requests):
    shard = spread(server, gap, is_streamed)
    result = run(server, shard.task)
    assert (result.gets, result.retries) == (requests, 0)
    assert body_of(server, result) == shard.header + shard.expected


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize(
    ("sent", "resumed"), [(500, 500), (3500, 4000), (4500, 4500), (5024, 8000)]
)
def test_merged_request_resumes_at_first_missing_byte(server, is_streamed, sent, resumed):
    """The response breaks in the first tensor, in a gap, in a later tensor, or after one."""
    shard = spread(server, 4000 - 1024, is_streamed, range_bytes=65536)
    whole, last = server.objects["update-0"], 11 * 4000 + 1023

    def breaks_off(handler):
        headers = {"Content-Range": f"bytes 0-{last}/*", "Content-Length": str(last + 1)}
        reply(handler, 206, whole[:sent], headers)
        handler.close_connection = True

    server.faults = lambda method, path, nth: breaks_off if (path, nth) == ("update-0", 1) else None
    result = run(server, shard.task)
    assert (result.gets, result.retries) == (2, 1)
    assert ranges(server) == [f"bytes=0-{last}", f"bytes={resumed}-{last}"]
    assert body_of(server, result) == shard.header + shard.expected

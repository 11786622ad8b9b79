"""Uploading a part while the next is folded, and failures on either side of that overlap."""

import gc
import http.client
import mmap
import threading
import time
import weakref
from contextlib import closing, suppress
from dataclasses import replace

import numpy as np
import pytest
from support.reducer.object_server import ObjectServer, error
from support.reducer.shards import make_shard

from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.invocation.failures import ReducerFailure, Refused
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.s3_client import Channel, RetryPolicy
from gradsharding_reducer.output.upload import Uploader
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import BadKind, BadValue, Outcome, ReduceResult, Refusal, UrlKind

WAIT = 30
SOURCES = 4
LAST_READ = ("GET", f"update-{SOURCES - 1}", 2)
"""The last read of part 2. With two slots, it happens only if the fold is making progress."""


@pytest.fixture
def server():
    with ObjectServer() as server:
        yield server


@pytest.fixture
def shard(server):
    """Three parts of one block each."""
    return make_shard(server, [("F32", 750)], [3, 1, 2, 5], part_bytes=1000, prefetch=1)


def run(server, task, **kwargs):
    retry_policy = RetryPolicy(tries=4, first_delay=0.01, longest_delay=0.02)
    return reduce(
        task, AllowedOrigins((server.origin,)), **{"retry_policy": retry_policy, **kwargs}
    )


class Held:
    """Makes the PUT of part 1 and the last read of part 2 wait for each other.

    ``late`` then responds to the PUT; None serves it normally. ``others`` maps (method, path, nth)
    to further faults.
    """

    def __init__(self, server, late=None, others=None):
        self._come, self._begun = threading.Event(), threading.Event()
        self._late = late
        self._others = others or {}
        self.overlapped = False
        server.faults = self._fault

    def _fault(self, method, path, nth):
        if (method, path, nth) == LAST_READ:
            self._come.set()
            self._begun.wait(WAIT)
        if (method, path, nth) == ("PUT", "part-1", 1):
            self._begun.set()
            self.overlapped = self._come.wait(WAIT)
            return self._late
        return self._others.get((method, path, nth))


class Silent(Held):
    """Stalls the PUT of part 1 until ``over``. A reducer that waits would time out and resend."""

    def __init__(self, server, others):
        self.over = threading.Event()
        super().__init__(server, self._wait, others)

    def _wait(self, handler):
        self.over.wait()
        handler.close_connection = True


def refuse(status, code):
    return lambda handler: error(handler, status, code)


def test_upload_overlaps_next_read(server, shard):
    held = Held(server)
    result = run(server, shard.task)
    assert held.overlapped
    assert result.outcome is Outcome.DONE
    assert [part.number for part in result.parts] == [1, 2, 3]
    assert b"".join(server.objects[f"part-{n}"] for n in (1, 2, 3)) == shard.header + shard.expected
    assert result.bytes_written == len(shard.header + shard.expected)
    assert server.requests[-1] == ("PUT", "record")


def test_late_refusal_is_reported(server, shard):
    held = Held(server, refuse(404, "NoSuchUpload"))
    result = run(server, shard.task)
    assert held.overlapped
    assert result.outcome is Outcome.CANCELLED
    assert result.refusal == Refusal(UrlKind.PART, None, 404, "NoSuchUpload")
    assert result.parts == ()
    assert not {"part-2", "record"} & set(server.objects)


def test_late_upload_failure_fails_invocation(server, shard):
    Held(server, refuse(400, "MalformedPOSTRequest"))
    with pytest.raises(ReducerFailure, match=r"writing part.*400 MalformedPOSTRequest"):
        run(server, shard.task)
    assert not {"part-2", "record"} & set(server.objects)


def test_retried_part_is_unchanged(server, shard):
    """The fold has continued meanwhile, and must not have modified the part."""
    held = Held(server, refuse(503, "SlowDown"))
    result = run(server, shard.task)
    assert held.overlapped
    assert result.retries == 1
    assert server.objects["part-1"] == shard.part_body(1)


def test_refusal_of_last_part_is_reported(server, shard):
    server.faults = lambda method, path, nth: (
        refuse(403, "AccessDenied") if path == "part-3" else None
    )
    result = run(server, shard.task)
    assert result.outcome is Outcome.DENIED
    assert [part.number for part in result.parts] == [1, 2]
    assert "record" not in server.objects


def test_later_bad_values_keep_uploaded_part(server, shard):
    data = np.frombuffer(shard.updates[2], np.float32).copy()
    data[300] = np.inf
    front = shard.task.sources[2].extents[0].offset
    target = replace(
        shard.task.sources[2].objects[0], etag=server.put("update-2", bytes(front) + data.tobytes())
    )
    sources = list(shard.task.sources)
    sources[2] = replace(sources[2], objects=(target,))
    held = Held(server)
    result = run(server, replace(shard.task, sources=tuple(sources)))
    assert held.overlapped
    assert result.outcome is Outcome.BAD_VALUES
    assert result.bad == (BadValue(2, 1200, BadKind.NON_FINITE),)
    assert [(part.number, part.etag is None) for part in result.parts] == [
        (1, False),
        (2, True),
        (3, True),
    ]


def test_refused_read_aborts_stalled_upload(server, shard):
    silent = Silent(server, {LAST_READ: refuse(412, "PreconditionFailed")})
    result = run(server, shard.task)
    silent.over.set()
    assert server.count("PUT", "part-1") == 1
    assert result.refusal == Refusal(UrlKind.SOURCE, SOURCES - 1, 412, "PreconditionFailed")
    assert result.parts == ()


def test_failed_read_aborts_stalled_upload(server, shard):
    silent = Silent(server, {LAST_READ: refuse(416, "InvalidRange")})
    with pytest.raises(ReducerFailure, match="reading source 3"):
        run(server, shard.task)
    silent.over.set()
    assert server.count("PUT", "part-1") == 1


def test_cancelling_aborts_stalled_upload(server, shard):
    cancellation = Cancellation()

    def cancel(handler):
        cancellation.cancel()
        handler.close_connection = True

    silent = Silent(server, {LAST_READ: cancel})
    result = run(server, shard.task, cancellation=cancellation)
    silent.over.set()
    assert server.count("PUT", "part-1") == 1
    assert result.outcome is Outcome.CANCELLED
    assert result.refusal == Refusal(None, None, None, "Stopped")
    assert "record" not in server.objects


def test_cancelling_while_connecting_sends_no_part(server):
    """There is no socket yet to shut down."""
    cancellation, allowed = Cancellation(), AllowedOrigins((server.origin,))

    class Late(http.client.HTTPConnection):
        def connect(self):
            cancellation.cancel()
            super().connect()

    allowed.connect = lambda address, timeout: Late(address.host, address.port, timeout=timeout)
    with (
        closing(Channel(allowed, cancellation, time.monotonic() + 60, RetryPolicy())) as channel,
        pytest.raises(Refused) as refused,
    ):
        channel.put(server.url("part-1"), UrlKind.PART, b"part")
    assert refused.value.outcome is Outcome.CANCELLED
    assert (
        server.objects.get("part-1") != b"part"
    )  # this server stores what came, a real one nothing


def with_buffers(task, count):
    return replace(task, tuning=replace(task.tuning, has_second_buffer=count == 2))


def test_second_buffer_lets_a_whole_part_be_read_during_an_upload(server):
    blocks = 4
    shard = make_shard(
        server, [("F32", 11_000)], [3, 1, 2, 5], part_bytes=blocks * 4096, prefetch=1
    )
    tuning = replace(shard.task.tuning, range_bytes=4096, has_second_buffer=True)
    has_read_two_parts = threading.Event()
    overlaps = []

    def progress(count):
        if count >= SOURCES * shard.task.parts[1].end:
            has_read_two_parts.set()

    class Late(Uploader):
        def _work(self, bodies):
            overlaps.append(has_read_two_parts.wait(WAIT))
            super()._work(bodies)

    result = run(server, replace(shard.task, tuning=tuning), progress=progress, uploader=Late)
    assert overlaps == [True] * 3
    assert result.outcome is Outcome.DONE
    assert b"".join(server.objects[f"part-{n}"] for n in (1, 2, 3)) == shard.header + shard.expected


@pytest.mark.parametrize("buffers", [1, 2])
def test_slow_upload_ends_invocation_as_partial(server, shard, buffers):
    """The upload rate is unknown when part 2 starts. Continuing could delay part 1's record."""

    class Slow(Uploader):
        def _work(self, bodies):
            super()._work(bodies)
            self.slowest = 1.0

    held = Held(server)
    task = with_buffers(shard.task, buffers)
    result = run(server, replace(task, budget_seconds=600.0), uploader=Slow)
    assert held.overlapped
    assert result.outcome is Outcome.PARTIAL
    assert [part.number for part in result.parts] == [1]
    assert ReduceResult.from_json(server.objects["record"]) == result
    assert "part-2" not in server.objects
    rest = run(server, replace(shard.task, parts=shard.task.parts[1:2], header=None))
    assert rest.outcome is Outcome.DONE
    assert server.objects["part-2"] == shard.part_body(2)


@pytest.mark.parametrize("buffers", [1, 2])
def test_part_is_abandoned_as_soon_as_the_upload_proves_slow(server, buffers):
    """Folding the rest of it could reach the timeout, and lose the uploaded part's record."""
    shard = make_shard(server, [("F32", 11_000)], [3, 1, 2, 5], part_bytes=4 * 4096, prefetch=1)
    task = with_buffers(shard.task, buffers)
    task = replace(task, budget_seconds=600.0, tuning=replace(task.tuning, range_bytes=4096))
    first_part_bytes = SOURCES * task.parts[0].end
    is_in_second_part = threading.Event()
    is_uploaded = threading.Event()

    def progress(count):
        if count > first_part_bytes:
            is_in_second_part.set()
            assert is_uploaded.wait(WAIT)

    class Slow(Uploader):
        def _work(self, bodies):
            is_in_second_part.wait(WAIT)
            super()._work(bodies)
            self.slowest = 1.0
            is_uploaded.set()

    result = run(server, task, progress=progress, uploader=Slow)
    assert result.outcome is Outcome.PARTIAL
    assert [part.number for part in result.parts] == [1]
    assert first_part_bytes < result.bytes_read <= first_part_bytes + SOURCES * 4096


def test_upload_thread_start_failure_is_memory_error(server, shard, monkeypatch):
    start = threading.Thread.start

    def fail(thread):
        if thread.name == "upload":
            raise RuntimeError("can't start new thread")
        start(thread)

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        with pytest.raises(MemoryError, match="thread"):
            run(server, shard.task)
    assert "part-1" not in server.objects
    assert run(server, shard.task).outcome is Outcome.DONE


@pytest.mark.parametrize(
    ("late", "read"),
    [
        (None, None),
        (refuse(404, "NoSuchUpload"), None),
        (refuse(400, "Whatever"), None),
        (refuse(404, "NoSuchUpload"), refuse(412, "PreconditionFailed")),
        (refuse(404, "NoSuchUpload"), refuse(416, "InvalidRange")),
    ],
    ids=["well", "refused", "failed", "both refused", "refused and failed"],
)
def test_memory_is_released_for_every_outcome(server, shard, monkeypatch, late, read):
    """The mapping must be freed without a garbage collection, or the next shard would not fit."""
    mappings, real = [], mmap.mmap

    def remember(*args, **kwargs):
        mapping = real(*args, **kwargs)
        mappings.append(weakref.ref(mapping))
        return mapping

    monkeypatch.setattr(mmap, "mmap", remember)
    Held(server, late, {LAST_READ: read})
    gc.disable()
    try:
        with suppress(ReducerFailure):
            run(server, shard.task)
        assert [mapping() for mapping in mappings] == [None]
    finally:
        gc.enable()

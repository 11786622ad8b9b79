"""Read byte ranges of objects, prefetching them into a fixed ring of slots.

Slots are handed out in job order. They are the only buffers, whatever the number and size of the
sources.
"""

from __future__ import annotations

import re
import threading
from collections import deque
from typing import TYPE_CHECKING

from gradsharding_reducer.invocation import small_threads
from gradsharding_reducer.invocation.failures import ReducerFailure, Refused, cancelled
from gradsharding_reducer.network.responses import Request
from gradsharding_reducer.network.s3_client import Channel, bare_etag
from gradsharding_reducer.task import Outcome, Refusal, SourceObject, UrlKind

if TYPE_CHECKING:
    import http.client
    from collections.abc import Callable, Sequence
    from types import TracebackType

    from gradsharding_reducer.invocation.cancellation import Cancellation


def read_range(
    channel: Channel,
    source: int,
    target: SourceObject,
    offset: int,
    view: memoryview,
    end: int | None = None,
) -> None:
    """Fill ``view`` from ``offset`` of the object, which must still have its pinned ETag.

    The request extends to ``end``, or only as far as ``view`` if ``end`` is None. Bytes beyond
    ``view`` are left for ``Channel.read_more``. A repeated request resumes where the last one ended.

    Raises Refused (SourceGone) if the object was deleted or replaced, and ReducerFailure for any
    other unexpected response.
    """
    last = (offset + len(view) if end is None else end) - 1
    headers = {"Range": f"bytes={offset}-{last}", "If-Match": f'"{bare_etag(target.etag)}"'}
    request = Request("GET", target.url, UrlKind.SOURCE, source, headers)

    def skip(received: int) -> None:
        """Let the next attempt start after the bytes that have arrived."""
        nonlocal offset, view
        received = min(received, len(view) - 1)  # an empty range is invalid
        offset += received
        view = view[received:]
        headers["Range"] = f"bytes={offset}-{last}"

    def receive(response: http.client.HTTPResponse) -> None:
        content_range = response.getheader("Content-Range", "")
        if (
            not re.fullmatch(rf"bytes {offset}-{last}/(\d+|\*)", content_range)
            or response.length != last + 1 - offset
        ):
            raise ReducerFailure(
                f"{request}: requested bytes {offset}-{last}, but the store sent {response.length} "
                f"bytes as {content_range[:80]!r}: the object is shorter than planned, or the "
                "store is not S3-compatible"
            )
        if (sent := response.getheader("ETag")) is not None and bare_etag(sent) != bare_etag(
            target.etag
        ):
            # Some proxies and old stores ignore If-Match.
            raise Refused(
                Outcome.SOURCE_GONE, Refusal(UrlKind.SOURCE, source, response.status, "ETagChanged")
            )
        try:
            channel.receive_into(response, view)
        finally:
            skip(channel.received)

    channel.send(request, 206, receive)


class Ring:
    """A fixed ring of prefetch slots. Leaving the context cancels ``stop`` and joins the threads.

    Each of ``fills`` runs in its own thread. ``fill(job, slot)`` must honor ``stop``. Its
    exceptions are re-raised by ``take`` when that job is due. If there are ``reserved`` slots, they
    serve all the jobs for which ``is_reserved`` is true, and no others.
    """

    def __init__(
        self,
        fills: Sequence[Callable[[int, memoryview], None]],
        jobs: int,
        slots: Sequence[memoryview],
        stop: Cancellation,
        reserved: Sequence[memoryview] = (),
        is_reserved: Callable[[int], bool] = lambda _job: False,
    ) -> None:
        self._jobs = jobs
        self._free = deque(slots)
        self._free_reserved = deque(reserved)
        self._reserved = {id(slot) for slot in reserved}
        self._is_reserved = is_reserved
        self._ready: dict[int, tuple[memoryview, BaseException | None]] = {}
        self._next_job = 0
        self._next_taken = 0
        # Two conditions, so that each event wakes one thread instead of all of them.
        self._lock = threading.RLock()
        self._filled = threading.Condition(self._lock)
        self._freed = threading.Condition(self._lock)
        self._stop = stop
        self._threads = [
            threading.Thread(target=self._work, args=(fill,), daemon=True) for fill in fills
        ]
        stop.on_cancel(self._wake)

    def __enter__(self) -> Ring:
        try:
            small_threads.start(self._threads)
        except MemoryError:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stop.cancel()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()
        # `stop` and the ring form a reference cycle, which would keep the slots alive until the
        # next garbage collection.
        self._free.clear()
        self._free_reserved.clear()
        self._ready.clear()

    def is_ready(self) -> bool:
        """Check whether ``take`` would return without waiting."""
        return self._next_taken in self._ready

    def take(self) -> memoryview:
        """Wait for the next job in order and return its slot. Hand it back with ``release``."""
        with self._lock:
            while not self._stop.requested and self._next_taken not in self._ready:
                self._filled.wait()
            if self._stop.requested:
                raise cancelled()
            slot, error = self._ready.pop(self._next_taken)
            self._next_taken += 1
        try:
            if error is not None:
                raise error
        finally:
            # Break the cycle of error, traceback and frame, which would keep the slots alive.
            del error
        return slot

    def release(self, slot: memoryview) -> None:
        with self._lock:
            (self._free_reserved if id(slot) in self._reserved else self._free).append(slot)
            self._freed.notify()

    def _candidates(self) -> deque[memoryview]:
        """Return the free slots that the next job may use."""
        is_reserved = self._reserved and self._is_reserved(self._next_job)
        return self._free_reserved if is_reserved else self._free

    def _work(self, fill: Callable[[int, memoryview], None]) -> None:
        while True:
            with self._lock:
                # Get a slot before claiming a job: a job without a slot could block `take` forever.
                while not self._candidates() and not self._stop.requested:
                    self._freed.wait()
                if self._stop.requested or self._next_job == self._jobs:
                    return
                slot = self._candidates().popleft()
                job = self._next_job
                self._next_job += 1
                if self._candidates():
                    self._freed.notify()
            error: BaseException | None = None
            try:
                fill(job, slot)
            except BaseException as raised:  # noqa: BLE001 - raised again by `take`
                error = raised
            with self._lock:
                self._ready[job] = (slot, error)
                if job == self._next_taken:
                    self._filled.notify()
                if error is not None:
                    del error  # as in `take`
                    return

    def _wake(self) -> None:
        with self._lock:
            self._filled.notify_all()
            self._freed.notify_all()

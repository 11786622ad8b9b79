"""Upload a finished part while the next one is folded, so the fold does not wait for the store."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING

from gradsharding_reducer.invocation import small_threads
from gradsharding_reducer.network.digests import BodyDigests
from gradsharding_reducer.task import Part, PartResult, UrlKind

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding_reducer.network.digests import Body
    from gradsharding_reducer.network.s3_client import Channel


class Uploader:
    """Uploads one part of every output at a time in a background thread.

    The bodies must not be modified until ``settle`` returns.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._thread: threading.Thread | None = None
        self._done: list[PartResult] = []
        self._error: BaseException | None = None
        self.slowest = 0.0
        """Seconds per byte of the slowest upload so far."""

    def start(self, bodies: Sequence[tuple[Part, Body]]) -> None:
        """Start hashing and uploading one part per output. The previous upload must be settled."""
        assert self._thread is None
        self._thread = threading.Thread(
            target=self._work, args=(bodies,), daemon=True, name="upload"
        )
        small_threads.start([self._thread])

    def settle(self) -> list[PartResult]:
        """Wait for the pending upload, if any, and return its parts or re-raise its error."""
        self._join()
        done = self._done
        error = self._error
        self._done = []
        self._error = None
        try:
            if error is not None:
                raise error
        finally:
            # Break the cycle of error, traceback and frame, which would keep the buffers alive.
            del error
        return done

    def abandon(self) -> None:
        """Wait for the thread and discard its outcome. Cancel its channel first."""
        self._join()
        self._done = []
        self._error = None  # its traceback keeps the part's buffers alive

    def _join(self) -> None:
        if self._thread is not None and self._thread.ident is not None:
            self._thread.join()
        self._thread = None

    def _work(self, bodies: Sequence[tuple[Part, Body]]) -> None:
        started = time.monotonic()
        try:
            for part, body in bodies:
                digests = BodyDigests(body)
                etag = self._channel.put(part.url, UrlKind.PART, body, digests)
                sha256 = digests.sha256().hex()
                self._done.append(PartResult(part.output, part.number, len(body), etag, sha256))
        except BaseException as error:  # noqa: BLE001 - re-raised by settle()
            self._error = error
        length = sum(len(body) for _, body in bodies)
        self.slowest = max(self.slowest, (time.monotonic() - started) / max(length, 1))

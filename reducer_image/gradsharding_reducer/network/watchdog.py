"""Cut the connections that ``lag`` finds too slow, so that their callers repeat the request.

Progress comes from the kernel's counters. They need no hook in the loops that move bytes, and are
the same with TLS, proxies and batched reads. Only Linux has them: elsewhere nothing is cut.
"""

from __future__ import annotations

import os
import select
import socket
import struct
import sys
import threading
import time
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from typing import TYPE_CHECKING

from gradsharding_reducer.network.lag import SAMPLE_SECONDS, LagRule
from gradsharding_reducer.network.link_probe import LinkProbe

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

THREAD_NAME = "lag-watchdog"

_COUNTERS = struct.Struct("120xQQ")
"""``tcpi_bytes_acked`` and ``tcpi_bytes_received`` of Linux's ``struct tcp_info``."""

_UNACKNOWLEDGED = struct.Struct("2xBB")
"""``tcpi_retransmits`` and ``tcpi_probes``, which the peer's acknowledgments reset."""

_PROBE_AFTER_SECONDS = 0.75
"""One lost packet explains a shorter silence."""

_DISCARD_ON_CLOSE = struct.pack("ii", 1, 0)

_STARVED_SECONDS = 4 * SAMPLE_SECONDS
"""If samples are further apart, this process was not running."""

_current: ContextVar[Attempt | None] = ContextVar("attempt", default=None)


def current_attempt() -> Attempt | None:
    """Return the attempt for which this thread waits, to code that an HTTP library calls."""
    return _current.get()


def watch_socket(sock: socket.socket) -> None:
    """Watch a connected socket for this thread's attempt, if it has one."""
    if (attempt := _current.get()) is not None:
        attempt.watch(sock)


def discard_on_close(sock: socket.socket) -> None:
    """Keep the kernel from sending the rest of an abandoned request, beside the next one."""
    with suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _DISCARD_ON_CLOSE)


class Watchdog:
    """Watches the requests to one store, and judges them by each other.

    Without a shared ``sampler`` it has its own, whose thread ``start`` starts.
    """

    def __init__(
        self,
        start: Callable[[threading.Thread], None] | None = None,
        *,
        sampler: Sampler | None = None,
    ) -> None:
        self.rule = LagRule()
        self._sampler = sampler or Sampler(start)
        self.lock = self._sampler.lock

    def begin(self, size: int, *, is_upload: bool, repeats: int) -> Attempt:
        """Register an attempt, which the caller must end. The arguments are those of the rule."""
        with self.lock:
            attempt = Attempt(self, size, is_upload, repeats)
            self._sampler.add(attempt)
        return attempt

    def end(self, attempt: Attempt, *, is_complete: bool) -> None:
        with self.lock:
            self._sampler.remove(attempt)
            self.rule.end(attempt.transfer, is_complete=is_complete and not attempt.was_cut)

    def close(self) -> None:
        """Close the sampler, which must not be shared."""
        self._sampler.close()


def shared_sampler() -> Sampler:
    """Return this process's sampler. A forked one must not use its parent's lock and sockets."""
    return _sampler_of(os.getpid())


@cache
def _sampler_of(_process: int) -> Sampler:
    return Sampler()


class Sampler:
    """Samples attempts and cuts the lagging ones, in a thread that runs only while there are any."""

    def __init__(self, start: Callable[[threading.Thread], None] | None = None) -> None:
        self.lock = threading.Lock()
        """Guards the attempts and their rules."""
        self._start = start
        self._attempts: set[Attempt] = set()
        self._thread: threading.Thread | None = None
        self._closed = threading.Event()

    def add(self, attempt: Attempt) -> None:
        """Start sampling an attempt. The caller holds the lock."""
        self._attempts.add(attempt)
        self._ensure_thread()

    def remove(self, attempt: Attempt) -> None:
        """Stop sampling an attempt. The caller holds the lock."""
        self._attempts.remove(attempt)

    def close(self) -> None:
        """Stop watching for good, and wait for the thread."""
        self._closed.set()
        thread = self._thread
        if thread is not None and thread.is_alive():
            thread.join()

    def _ensure_thread(self) -> None:
        # A forked process inherits the object without its thread.
        if self._thread is not None and self._thread.is_alive():
            return
        self._thread = threading.Thread(target=self._run, daemon=True, name=THREAD_NAME)
        with suppress(MemoryError, RuntimeError):  # the timeouts still apply
            if self._start is None:
                self._thread.start()
            else:
                self._start(self._thread)

    def _run(self) -> None:
        while not self._closed.wait(SAMPLE_SECONDS):
            with self.lock:
                if not self._attempts:
                    self._thread = None
                    return
                # All are sampled first, because each is judged by the others.
                for attempt in self._attempts:
                    attempt.sample()
                for attempt in self._attempts:
                    attempt.cut_if_lagging()


class Attempt:
    """One attempt at a request.

    Attributes:
        was_cut: Its socket was shut down. Disregard its outcome, even a success: to an HTTP
            parser, the cut can look like the end of the response.
    """

    def __init__(self, watchdog: Watchdog, size: int, is_upload: bool, repeats: int) -> None:
        self.transfer = watchdog.rule.begin(size, is_upload=is_upload, repeats=repeats)
        self.was_cut = False
        self._is_sending = False
        self._rule = watchdog.rule
        self._lock = watchdog.lock
        self._socket: socket.socket | None = None
        self._probe: LinkProbe | None = None
        self._sampled_at = 0.0
        self._counted = 0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Make this the thread's current attempt. Time between two such blocks is never lag."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)
            self.pause()

    @contextmanager
    def sending(self) -> Iterator[None]:
        """Mark the time in which the thread has more of the request to write."""
        self._is_sending = True
        try:
            yield
        finally:
            self._is_sending = False

    def watch(self, sock: socket.socket) -> None:
        """Start watching a connected socket, unless this attempt already watches one."""
        if self._socket is not None:
            return
        counted = _bytes_moved(sock)
        if not counted:
            return
        try:
            # A descriptor of our own outlives the wrapping in TLS, and cannot be closed and reused.
            own = socket.fromfd(sock.fileno(), sock.family, socket.SOCK_STREAM)
        except OSError:
            return
        with self._lock:
            self._socket = own
            self._counted = counted
            self._sampled_at = time.monotonic()

    def pause(self) -> None:
        """Stop watching the socket. Call this before another request may use it."""
        own = self._socket
        if own is None:
            return
        counted = _bytes_moved(own)
        with self._lock:
            self._record(counted, is_our_turn=False)
            self._end_probe()
            self._socket = None
        own.close()

    def sample(self) -> None:
        """Report the progress to the rule. The caller holds the lock."""
        if self._socket is not None:
            is_our_turn = _is_ready(self._socket, self._is_sending)
            self._record(_bytes_moved(self._socket), is_our_turn=is_our_turn)
            self._probe_if_silent(self._socket)

    def cut_if_lagging(self) -> None:
        """Make the blocked send or receive fail, if the rule says so. The caller holds the lock."""
        if self._socket is None or self.was_cut or not self._rule.should_cut(self.transfer):
            return
        self.was_cut = True
        discard_on_close(self._socket)
        # After SHUT_RD alone, bytes could follow the end of the stream, and headers be read as body.
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def _probe_if_silent(self, sock: socket.socket) -> None:
        transfer = self.transfer
        if transfer.silence < _PROBE_AFTER_SECONDS:
            self._end_probe()
        elif self._probe is not None:
            transfer.record_probe(is_link_up=self._probe.poll())
        elif transfer.lost_by_cut and _is_unacknowledged(sock):
            self._probe = LinkProbe(sock)
            self._probe.poll()

    def _end_probe(self) -> None:
        if self._probe is not None:
            self._probe.close()
            self._probe = None

    def _record(self, counted: int, *, is_our_turn: bool) -> None:
        now = time.monotonic()
        seconds = now - self._sampled_at
        moved = max(0, counted - self._counted)
        self._sampled_at = now
        self._counted += moved
        was_starved = seconds > _STARVED_SECONDS
        self._rule.observe(self.transfer, seconds, moved, is_our_turn=is_our_turn or was_starved)


def _bytes_moved(sock: socket.socket) -> int:
    """Return the bytes that have arrived or were acknowledged, or 0 if the kernel does not count.

    Linux counts the SYN, so its result is positive. gVisor leaves the counters at 0.
    """
    if sys.platform != "linux":
        return 0
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _COUNTERS.size)
        return int(sum(_COUNTERS.unpack(info)))
    except OSError, struct.error:
        return 0


def _is_unacknowledged(sock: socket.socket) -> bool:
    """Check whether packets are being lost. A peer that only stops reading still acknowledges."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _UNACKNOWLEDGED.size)
        retransmits, window_probes = _UNACKNOWLEDGED.unpack(info)
    except OSError, struct.error:
        return False
    # The acknowledgment of one window probe may be on its way.
    return bool(retransmits or window_probes > 1)


def _is_ready(sock: socket.socket, is_sending: bool) -> bool:
    """Check whether the thread that uses a socket could proceed."""
    poller = select.poll()
    # While it sends, it does not read what TLS has left in the socket, such as session tickets.
    poller.register(sock, select.POLLOUT if is_sending else select.POLLIN)
    return bool(poller.poll(0))

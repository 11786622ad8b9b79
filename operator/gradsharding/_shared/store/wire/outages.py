"""Detect and log that a store is unreachable while its requests are still being retried.

Nothing here ends a request or changes a timeout. A slow transfer looks like a silent server, so a
quiet store is probed with an unsigned ``HEAD /``, and even a rejection proves it reachable.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from weakref import WeakValueDictionary

from gradsharding._shared.store.logs import outage_log
from gradsharding._shared.store.wire.connections import Connections, NoResponse
from gradsharding._shared.store.wire.error_mapping import outage_hint
from gradsharding.errors import StoreError
from gradsharding_reducer.network.retry_rules import OUTAGE_STATUSES

QUIET_SECONDS = 2.0
"""Time that a request may go without any response from its store before the store is checked."""

PROBE_SECONDS = 2.5
"""Time that a probe may take, including name resolution. It allows for one lost packet."""

_TICK_SECONDS = 0.25
_MEMORY_SECONDS = 60.0
"""An outage is remembered between requests for this long, so that it is logged only once."""


class Reachability:
    """The reachability of one origin. Thread-safe.

    Args:
        origin: ``scheme://host[:port]`` of the store.
        probe: Returns why the store is unreachable, or an empty string if it responds.
        notify: Receives one message when an outage starts and one when it ends.
        clock: Monotonic time in seconds.
    """

    def __init__(
        self,
        origin: str,
        probe: Callable[[], str],
        notify: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.outage = ""
        """The message for the current outage, or an empty string."""
        self._origin = origin
        self._probe = probe
        self._notify = notify
        self._clock = clock
        self._lock = threading.Lock()
        self._waiting: dict[object, tuple[float, list[str]]] = {}
        self._checked = self._used = clock()
        self._responses = 0

    def begin(self, waiter: object) -> None:
        """Record that a request, or other work, depends on the store from now on."""
        with self._lock:
            self._waiting[waiter] = self._clock(), []

    def end(self, waiter: object) -> None:
        """Record that a waiter no longer depends on the store."""
        with self._lock:
            self._waiting.pop(waiter, None)
            self._used = self._clock()

    def failed(self, waiter: object, cause: str) -> None:
        """Record a failed attempt of a waiter's request."""
        with self._lock:
            self._waiting[waiter][1].append(cause)

    def responded(self) -> None:
        """Record a response, which ends an outage."""
        with self._lock:
            self._checked = self._clock()
            self._responses += 1
            was_down = self.outage
            self.outage = ""
        if was_down:
            self._notify(f"The store {self._origin} is reachable again.")

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits for the store, and no outage has to be remembered."""
        with self._lock:
            is_recent = self._clock() - self._used < _MEMORY_SECONDS
            return not self._waiting and not (self.outage and is_recent)

    def check(self) -> None:
        """Report an outage if the store has kept a waiter waiting and fails a check."""
        with self._lock:
            waiting = list(self._waiting.values())
            responses = self._responses
            if not waiting:
                return
            since = max(self._checked, min(begun for begun, _ in waiting))
            if self._clock() - since < QUIET_SECONDS:
                return
            # One failure may be a stale keep-alive connection.
            cause = next((causes[-1] for _, causes in waiting if len(causes) > 1), "")
        cause = cause or self._probe()
        if not cause:
            self.responded()
            return
        message = (
            f"The store {self._origin} is unreachable ({cause}): {outage_hint(cause)}check the "
            "endpoint and that the store is running. Retrying."
        )
        with self._lock:
            self._checked = self._clock()
            if self.outage or responses != self._responses or not self._waiting:
                return
            self.outage = message
        self._notify(message)


class _Monitor:
    """The thread that checks one origin, until its store is idle or ``stop`` is called."""

    def __init__(self, origin: str) -> None:
        self.store = Reachability(
            origin, lambda: probe(origin, _routes.get(origin)), outage_log.warning
        )
        self._origin = origin
        self._stopped = threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True, name="store-monitor")
        self.thread.start()

    def stop(self) -> None:
        """Tell the thread to end. The caller holds ``_lock``."""
        if not self._stopped.is_set():
            self._stopped.set()
            del _monitors[self._origin]

    def _run(self) -> None:
        while not self._stopped.wait(_TICK_SECONDS):
            with _lock:
                if self.store.is_idle:
                    self.stop()
            self.store.check()


_lock = threading.Lock()
_monitors: dict[str, _Monitor] = {}
_routes: WeakValueDictionary[str, Connections] = WeakValueDictionary()
"""The connections that last sent a request to each origin. Probes take the same route."""


class Watch:
    """Monitor a store between ``start`` and ``stop``. All watches of an origin share one thread."""

    def __init__(self) -> None:
        self._store: Reachability | None = None

    def start(self, origin: str, connections: Connections | None = None) -> None:
        """Start monitoring, unless it has started or no request to this origin was ever sent."""
        with _lock:
            if connections is not None:
                _routes[origin] = connections
            if self._store is not None or origin not in _routes:
                return
            # A forked process inherits the entries without their threads.
            if origin not in _monitors or not _monitors[origin].thread.is_alive():
                _monitors[origin] = _Monitor(origin)
            self._store = _monitors[origin].store
            self._store.begin(self)

    def failed(self, cause: str) -> None:
        """Record a failed attempt."""
        if self._store is not None:
            self._store.failed(self, cause)

    def responded(self) -> None:
        """Record a definite response."""
        if self._store is not None:
            self._store.responded()

    def stop(self) -> None:
        """Stop monitoring."""
        if self._store is not None:
            self._store.end(self)
            self._store = None


def current_outage(origin: str) -> str:
    """Return the message for an origin's current outage, or an empty string."""
    with _lock:
        return _monitors[origin].store.outage if origin in _monitors else ""


def probe(origin: str, connections: Connections | None, seconds: float = PROBE_SECONDS) -> str:
    """Return why a store is unreachable, or an empty string if it responds within ``seconds``."""
    if connections is None:
        return ""
    causes = [f"no response within {seconds:g} s"]

    def send() -> None:
        cause = ""
        try:
            with suppress(StoreError):  # not an outage, and the real request reports it
                timeouts = 2 * seconds, 2 * seconds
                response = connections.send("HEAD", f"{origin}/", {}, None, 0, timeouts)
                # A gateway may route only the bucket's path, so its 404 neither starts an outage
                # nor ends one.
                is_still_down = response.is_bare_404 and current_outage(origin)
                if response.status in OUTAGE_STATUSES or is_still_down:
                    cause = f"HTTP {response.status}"
        except NoResponse as error:
            cause = error.cause
        causes.append(cause)

    # Socket timeouts do not limit name resolution.
    thread = threading.Thread(target=send, daemon=True, name="store-probe")
    thread.start()
    thread.join(seconds)
    return causes[-1]

"""A pytest plugin that fails a test if it leaves a thread running.

Every thread has an owner: the test, or the fixture of a wider scope, during which it was started.
A thread that another one starts has the same owner, so the handlers of a module's server belong to
that module's fixture. Threads that a library starts for itself, such as tqdm's monitor, have no
owner, because a test cannot stop them.
"""

import gc
import sys
import sysconfig
import threading
import time
import traceback
from dataclasses import dataclass
from weakref import WeakKeyDictionary

import pytest

from gradsharding_reducer.network import watchdog

GRACE_SECONDS = 10.0
"""Time for threads that were told to stop. It is generous, because only a leak uses all of it."""

_COLLECT_AFTER_SECONDS = 0.2
_STANDARD_LIBRARY = (sysconfig.get_path("stdlib"), "<frozen ")


def stop_idle_monitors():
    """End the store monitors for which nothing waits, and forget their outages.

    They would end by themselves, but only after a tick, or a minute after an outage.
    """
    outages = sys.modules.get("gradsharding._shared.store.wire.outages")
    if outages is None:
        return
    with outages._lock:
        for monitor in list(outages._monitors.values()):
            if not monitor.store._waiting:
                monitor.stop()


@dataclass(frozen=True)
class Origin:
    """The test that must stop a thread, if any, and the line of our code that led to its start."""

    test: str | None = None
    place: str = ""


class ThreadCheck:
    """Register it as a plugin: hooks in a conftest.py do not see fixtures of the session."""

    def __init__(self, grace_seconds=GRACE_SECONDS):
        self._grace_seconds = grace_seconds
        self._test = None
        self._origins = WeakKeyDictionary()

    def pytest_sessionstart(self, session):
        start = threading.Thread.start

        def start_with_origin(thread):
            # A watchdog ends by itself, one sample after its last request.
            if thread.name != watchdog.THREAD_NAME:
                self._origins[thread] = self._origin(sys._getframe(1))
            start(thread)

        patch = pytest.MonkeyPatch()
        patch.setattr(threading.Thread, "start", start_with_origin)
        session.config.add_cleanup(patch.undo)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item):
        self._test = item.nodeid
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        test = self._test
        if fixturedef.scope != "function":
            self._test = None
        try:
            return (yield)
        finally:
            self._test = test

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item):
        result = yield
        self._test = None
        if self._wait_for_threads(item.nodeid, min(_COLLECT_AFTER_SECONDS, self._grace_seconds)):
            # Some threads end when their object is freed. The verdict must not depend on whether
            # a collection happened to run.
            gc.collect()
        if left := self._wait_for_threads(item.nodeid, self._grace_seconds):
            descriptions = "\n".join(self._describe(thread) for thread in left)
            advice = "Close whatever started them, in a fixture or a `with` block."
            pytest.fail(f"The test left threads running. {advice}\n{descriptions}", pytrace=False)
        return result

    def _origin(self, frame):
        """Return the origin of a thread that the current thread starts in ``frame``."""
        parent = threading.current_thread()
        inherited = self._origins.get(parent, Origin())
        if parent is threading.main_thread():
            inherited = Origin(self._test)
        # Pools and servers of the standard library start threads on behalf of their caller.
        while frame is not None:
            file = frame.f_code.co_filename
            if "site-packages" in file:
                return Origin()
            if file != __file__ and not file.startswith(_STANDARD_LIBRARY):
                return Origin(inherited.test, f"{file}:{frame.f_lineno}")
            frame = frame.f_back
        return inherited

    def _threads_of(self, test):
        threads = threading.enumerate()
        return [thread for thread in threads if self._origins.get(thread, Origin()).test == test]

    def _wait_for_threads(self, test, seconds):
        """Return the threads of a test that do not end in time."""
        deadline = time.monotonic() + seconds
        while (threads := self._threads_of(test)) and time.monotonic() < deadline:
            # Monitors belong to the process, and the last request of an ending thread starts one.
            stop_idle_monitors()
            if threads[0].is_alive():  # one that is still starting cannot be joined
                threads[0].join(0.02)
        return threads

    def _describe(self, thread):
        frame = sys._current_frames().get(thread.ident)
        stack = "".join(traceback.format_stack(frame, limit=6)) if frame else ""
        return f"{thread.name}, started at {self._origins[thread].place}, is at:\n{stack}"

"""Run blocking code and event loops as actors.

Each simulated thread is a real one, but only the one that the scheduler moves is ever running. It
hands control back when it waits, so the seed still decides the order.
"""

import asyncio
import threading
from functools import partial
from math import inf
from types import SimpleNamespace

from simulation.scheduler import Crash, require

from gradsharding._shared.threads import in_thread

BLOCKED_SECONDS = 120
"""Real time. A move only takes this long if it needs a real lock that a waiting thread holds."""


def simulated_threading(scheduler):
    """Return a stand-in for the module ``threading``."""
    return SimpleNamespace(
        Thread=partial(Thread, scheduler),
        Event=partial(Event, scheduler),
        Lock=partial(Lock, scheduler),
    )


class Thread:
    def __init__(self, scheduler, target, process=None, args=(), **_options):
        self._scheduler = scheduler
        self._target = partial(target, *args)
        self._process = process or scheduler.process
        self._thread = threading.Thread(target=self._run, daemon=True, name="simulated")
        self._resumed = threading.Semaphore(0)
        self._paused = threading.Semaphore(0)
        self._ended = Event(scheduler)
        self._delay = None
        self._error = None
        self.actor = None

    def start(self):
        self.actor = self._scheduler.spawn(self._process, self._move)
        self.actor.pause = self._pause

    def is_alive(self):
        return self.actor is not None and not self._ended.is_set()

    def join(self, timeout=None):
        self._ended.wait(timeout)

    def _move(self):
        scheduler = self._scheduler
        caller = scheduler.thread
        scheduler.thread = self._thread
        if self._thread.ident is None:
            self._thread.start()
        else:
            self._resumed.release()
        has_paused = self._paused.acquire(timeout=BLOCKED_SECONDS)
        scheduler.thread = caller
        require(has_paused, f"a thread of {self._process.name} is blocked outside the simulation")
        if self._ended.is_set():
            self._thread.join()
        if self._error is not None:
            scheduler.failure = scheduler.failure or self._error
        return self._delay

    def _run(self):
        try:
            self._require_process()
            self._target()
        except Crash:
            pass
        except BaseException as error:  # noqa: BLE001 - the scheduler raises it
            self._error = error
        self._delay = None
        self._ended.set()
        self._paused.release()

    def _pause(self, seconds):
        self._require_process()
        self._delay = seconds
        self._paused.release()
        self._resumed.acquire()
        self._require_process()

    def _require_process(self):
        if not self._process.is_alive:
            raise Crash


class Event:
    def __init__(self, scheduler):
        self._scheduler = scheduler
        self._is_set = False
        self._waiting = []

    def is_set(self):
        return self._is_set

    def set(self):
        self._is_set = True
        for actor in self._waiting:
            self._scheduler.wake(actor)

    def clear(self):
        self._is_set = False

    def wait(self, timeout=None):
        actor = self._scheduler.actor
        self._waiting.append(actor)
        try:
            self._scheduler.wait(inf if timeout is None else timeout, self.is_set)
        finally:
            self._waiting.remove(actor)
        return self._is_set


class Lock:
    def __init__(self, scheduler):
        self._free = Event(scheduler)
        self._free.set()

    def acquire(self, blocking=True):
        is_free = self._free.is_set() or (blocking and self._free.wait())
        self._free.clear()
        return is_free

    def release(self):
        self._free.set()

    def __enter__(self):
        self.acquire()

    def __exit__(self, *_):
        self.release()


class EventLoop(asyncio.BaseEventLoop):
    """An event loop for a simulated thread. It has timers and threads, but no sockets."""

    def __init__(self, scheduler):
        super().__init__()
        self._scheduler = scheduler
        self._woken = Event(scheduler)
        self._selector = SimpleNamespace(select=self._select)
        self._clock_resolution = 1e-6  # a float cannot tell closer Unix times apart

    def run(self, coroutine):
        """Like ``asyncio.run``, but never wait for a task, since the process may have died."""
        try:
            return self.run_until_complete(coroutine)
        finally:
            self.set_exception_handler(lambda _loop, _context: None)
            while tasks := asyncio.all_tasks(self):
                for task in tasks:
                    task.cancel()
                self.stop()
                self.run_forever()
            self.close()

    def run_in_executor(self, _executor, function, *arguments):
        return in_thread(partial(function, *arguments))

    def _select(self, seconds):
        if seconds != 0:
            self._woken.clear()
            self._woken.wait(seconds and max(seconds, self._clock_resolution))

    def _write_to_self(self):
        self._woken.set()

    def _process_events(self, _events):
        pass

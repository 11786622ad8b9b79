"""Run actors one at a time on a virtual clock, and inject faults into their requests.

An actor that stalls in a request stays on the call stack while the others move. That interleaves
them at any request without threads, so the seed alone decides the order. Actors that wait for long
have a stack of their own instead; see ``threads``.
"""

import re
import threading
from collections import Counter
from dataclasses import dataclass
from math import inf

from gradsharding.errors import StoreUnreachable

EPOCH = 1_700_000_000.0
MAX_REQUESTS_AT_ONCE = 2000
MAX_STALLED = 3
RESTART_SECONDS = (0.5, 3, 15)
WRITE_BIAS = 8
"""Faults are this much more likely at a write, since most requests are idle polls."""


class Violation(BaseException):
    """An invariant does not hold. Not an Exception, which the product might handle."""


class Crash(BaseException):
    """The process that makes the request has died."""


def require(condition, message):
    if not condition:
        raise Violation(message)


@dataclass
class Process:
    """The actors that crash together. ``restart`` is called some time after a crash."""

    name: str
    restart: object = None
    is_alive: bool = True
    frozen_until: float = 0.0
    slept: float = 0.0
    """The seconds for which its machine was suspended, which the monotonic clock does not count."""


class Actor:
    """``move`` does one piece of work, and returns the seconds until the next, or None to end."""

    def __init__(self, process, move, due):
        self.process = process
        self.move = move
        self.due = due
        self.pause = None
        """In a simulated thread, ends the move, and returns with the next one."""
        self.owner = self
        """What remembers the responses to its requests. A round outlives the threads that run it."""

    @property
    def ready(self):
        return max(self.due, self.process.frozen_until)


class Scheduler:
    def __init__(self, random):
        self.random = random
        self.now = EPOCH
        self.fault_rate = 0.0
        self.counts = Counter()
        self.trace = []
        self.moves = 0
        self.disturbed_until = EPOCH
        """The end of the latest fault. Runners need not be prompt before it."""
        self.check = lambda: None
        """Called before and after every move."""
        self.interruption = None
        """A pattern of requests, and an actor that moves early, just before one of them."""
        self.clock_errors = Counter()
        """By how many seconds a machine's clock is ahead, by the name of its process."""
        self.thread = threading.current_thread()
        """The thread of the moving actor."""
        self.failure = None
        """An error in a simulated thread, to be raised after its move."""
        self._actors = []
        self._moving = []
        self._requests_at_once = 0

    def clock(self):
        return self.now

    def wall_clock(self):
        process = self.process
        return self.now + (self.clock_errors[process.name] if process else 0)

    def monotonic_clock(self):
        process = self.process
        return self.now - (process.slept if process else 0)

    @property
    def is_own_thread(self):
        return threading.current_thread() is self.thread

    def wait(self, seconds, until=lambda: False):
        """Block the moving actor, while the others move."""
        if not self._moving or self.actor.pause is None:
            self.run(seconds, until)
            return
        end = self.monotonic_clock() + seconds
        while not until():
            self.actor.pause(end - self.monotonic_clock())
            if self.monotonic_clock() >= end:
                return

    def sleep(self, seconds):
        if seconds > 0:
            self.now += seconds
            self._requests_at_once = 0

    def disturb(self, seconds=0.0):
        self.disturbed_until = max(self.disturbed_until, self.now + seconds)

    @property
    def actor(self):
        return self._moving[-1]

    @property
    def has_stalled_actor(self):
        return len(self._moving) > 1

    @property
    def process(self):
        """The process that is moving, or None for the user, whose requests never fail."""
        return self._moving[-1].process if self._moving else None

    def log(self, text):
        name = self.process.name if self.process else "user"
        self.trace.append(f"{self.now - EPOCH:9.2f} {name}: {text}")

    def count(self, event):
        self.counts[event] += 1
        self.log(event)

    def spawn(self, process, move, delay=0.0):
        actor = Actor(process, move, self.now + delay)
        self._actors.append(actor)
        return actor

    def wake(self, actor, delay=0.0):
        actor.due = min(actor.due, self.now + delay)

    def run(self, seconds, until=lambda: False):
        """Move the actors for a time, and return whether ``until`` ended it early."""
        end = self.now + seconds
        while not until():
            self._remove_dead_actors()
            idle = [actor for actor in self._actors if actor not in self._moving]
            earliest = min((actor.ready for actor in idle), default=inf)
            self.sleep(min(earliest, end) - self.now)
            self.check()
            if earliest > end:
                return False
            self._move(self.random.choice([actor for actor in idle if actor.ready <= self.now]))
            if self.failure is not None:
                raise self.failure
            self.check()
        return True

    def end_processes(self):
        for actor in self._actors:
            actor.process.is_alive = False
        self._requests_at_once = 0
        self._remove_dead_actors()

    def _remove_dead_actors(self):
        while dead := [actor for actor in self._actors if not actor.process.is_alive]:
            for actor in dead:
                self._actors.remove(actor)
                if actor.pause is not None:
                    self._move(actor)  # its thread unwinds, and releases its file locks

    def _move(self, actor):
        self.moves += 1
        self._check_time_passes()
        self._moving.append(actor)
        actor.due = inf
        try:
            delay = actor.move()
        except Crash:
            return
        finally:
            self._moving.pop()
        if delay is not None:
            self.wake(actor, delay)
        elif actor in self._actors:
            self._actors.remove(actor)

    def crash(self, process):
        process.is_alive = False
        self.spawn(Process("supervisor"), process.restart, self.random.choice(RESTART_SECONDS))

    def before_request(self, description, is_write):
        process = self.process
        self._interrupt(description)
        if self._strikes(is_write) and len(self._moving) <= MAX_STALLED:
            self.count("stalled request")
            seconds = self.random.choice([0, 1, 4, 12])
            self.disturb(seconds)
            self.wait(seconds)
        if self._strikes(is_write, share=0.15):
            self.count("crash")
            self.crash(process)
        if process is not None and not process.is_alive:
            raise Crash
        self.log(f"> {description}")
        self._check_time_passes()

    def _interrupt(self, description):
        if self.interruption is None:
            return
        pattern, actor = self.interruption
        if re.match(pattern, description) and self.random.random() < 0.5:
            self.count("event within a step")
            self._move(actor)

    def after_request(self, is_write):
        if self._strikes(is_write, share=0.4):
            self.count("lost response")
            self.disturb()
            raise StoreUnreachable("the response was lost")

    def _strikes(self, is_write, share=1.0):
        process = self.process
        if process is None or process.restart is None or not process.is_alive:
            return False
        return self.random.random() < self.fault_rate * share * (WRITE_BIAS if is_write else 1)

    def _check_time_passes(self):
        self._requests_at_once += 1
        require(self._requests_at_once < MAX_REQUESTS_AT_ONCE, "requests without time passing")

"""When the garbage of a user's function is collected."""

import gc
import runpy
import sys
import time
from types import SimpleNamespace

import pytest

from gradsharding._site.joining import garbage


class Machine:
    """A clock, and two GPUs. A collection takes a second, and frees the dead bytes."""

    def __init__(self):
        self.now = 100.0
        self.collections = 0
        self.has_started_cuda = True
        self.live_bytes = 0
        self.dead_bytes = 0
        self._collecting = runpy.run_path(garbage.__file__)["collecting_garbage"]  # a new state

    def call(self, seconds, dead_bytes=0):
        with self._collecting():
            self.now += seconds
            self.dead_bytes += dead_bytes

    def collect(self):
        self.now += 1
        self.collections += 1
        self.dead_bytes = 0

    def is_initialized(self):
        return self.has_started_cuda

    def device_count(self):
        assert self.has_started_cuda
        return 2

    def memory_allocated(self, device):
        return self.live_bytes + self.dead_bytes if device == 1 else 0


@pytest.fixture
def machine(monkeypatch):
    machine = Machine()
    monkeypatch.setattr(time, "monotonic", lambda: machine.now)
    monkeypatch.setattr(gc, "collect", machine.collect)
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(cuda=machine))
    return machine


@pytest.mark.parametrize("has_started_cuda", [False, True])
def test_collections_take_a_tenth_of_the_time_of_short_calls(machine, has_started_cuda):
    machine.has_started_cuda = has_started_cuda
    machine.live_bytes = 1000
    for _ in range(90):
        machine.call(seconds=1)
    assert machine.collections == 10


def test_each_long_call_is_followed_by_a_collection(machine, monkeypatch):
    monkeypatch.delitem(sys.modules, "torch")
    for _ in range(5):
        machine.call(seconds=9)
    assert machine.collections == 5


def test_dead_model_on_any_gpu_is_freed_at_once(machine):
    machine.live_bytes = 1000
    for _ in range(5):
        machine.call(seconds=0.01, dead_bytes=10)
        assert machine.dead_bytes == 0


def test_nothing_is_frozen(machine, monkeypatch):
    """A frozen model could not be freed once the function had replaced it."""
    monkeypatch.setattr(gc, "freeze", lambda: pytest.fail("froze the user's objects"))
    machine.call(seconds=1)
    assert machine.collections == 1

"""The worker processes of a trial, without a store."""

import os
import random
import signal
import subprocess
import sys
import threading
import time
from functools import cache, partial
from pathlib import Path

import numpy as np
import pytest
from support.trials import PATIENCE, Desk

from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.trials.workers.pool import TaskFailed, worker_pool
from gradsharding._tools.trials.workers.seeding import seed_generators


@pytest.fixture
def desk(tmp_path):
    return Desk(tmp_path)


@pytest.fixture
def pool(desk):
    log = desk.folder / "output"
    yield partial(worker_pool, count=1, environment=desk.environment, log=log, seed=0)
    assert desk.processes() == []


def test_worker_keeps_captured_data_and_caches_between_tasks(pool):
    total = np.zeros(1)

    @cache
    def load():
        return "data"

    def handle(number):
        total[0] += number
        return total[0], load(), load.cache_info().hits

    with pool(handle) as submit:
        assert submit(2).result() == (2, "data", 0)
        assert submit(3).result() == (5, "data", 1)


def test_exception_arrives_with_its_traceback(pool):
    def handle(_task):
        raise KeyError("label", threading.Lock())

    message = r'(?s)test_pool\.py", line \d+, in handle\s+raise KeyError.*label'
    with pool(handle) as submit, pytest.raises(TaskFailed, match=message):
        submit(None).result()


def test_killed_worker_is_reported_although_its_child_lives(pool):
    def handle(_task):
        if os.fork() == 0:
            signal.pause()
        signal.raise_signal(signal.SIGKILL)

    with pool(handle) as submit:
        with pytest.raises(TaskFailed, match=r"SIGKILL.*memory"):
            submit(None).result(PATIENCE)
        with pytest.raises(TaskFailed, match="SIGKILL"):
            submit(None).result(PATIENCE)


def test_worker_that_cannot_start_shows_its_output(pool):
    broken = pool(print, environment={"PYTHONHASHSEED": "none"})
    with broken as submit, pytest.raises(TaskFailed, match="PYTHONHASHSEED"):
        submit(None).result()


def test_function_that_cannot_be_sent_is_rejected(pool):
    lock = threading.Lock()

    def load():
        return lock.locked()

    def score():
        return load()

    message = r"score\(\).*`lock` through `load`.*_thread\.lock"
    with pytest.raises(UsageError, match=message), pool(print, functions=[print, score]):
        pass


def test_function_that_cannot_be_loaded_is_reported(pool):
    class Data:
        def __reduce__(self):
            return open, ("no-such-data",)

    handle = partial(print, Data())
    message = r"(?s)load print\(\).*no-such-data"
    with pool(handle, functions=[handle]) as submit, pytest.raises(TaskFailed, match=message):
        submit(None).result()


def test_closing_stops_running_and_queued_tasks(pool, desk):
    def handle(path):
        subprocess.Popen(["sleep", "600"], start_new_session=True)
        Path(path).touch()
        time.sleep(600)

    started = desk.folder / "started"
    with pool(handle) as submit:
        running = submit(started)
        queued = submit(started)
        desk.wait_until(started.exists)
    assert isinstance(running.exception(), TaskFailed)
    assert queued.cancelled()


def test_method_of_a_global_generator_is_not_a_copy(pool):
    methods = [random.random, np.random.random]

    def draw(identity):
        seed_generators(identity)
        return [method() for method in methods]

    with pool(draw) as submit:
        assert submit("a").result() == submit("a").result()


def test_generators_are_seeded_even_if_torch_is_imported_late(pool, tmp_path):
    (tmp_path / "torch.py").write_text("seeds = []\nmanual_seed = seeds.append\n")

    def draw(identity):
        sys.path.insert(0, str(tmp_path))
        seed_generators(*identity)
        import torch

        return random.random(), np.random.random(), torch.seeds.pop()

    with pool(draw) as submit:
        first = submit((0, "a", 1)).result()
        for identity in [(1, "a", 1), (0, "b", 1), (0, "a", 2)]:
            assert set(submit(identity).result()).isdisjoint(first)
        assert submit((0, "a", 1)).result() == first

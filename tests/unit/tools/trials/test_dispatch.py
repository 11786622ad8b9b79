"""Which sites of a trial get a task, and how long the runner waits for them."""

import asyncio
from concurrent.futures import Future
from contextlib import closing
from dataclasses import replace

import pytest
from support.memory_store import MemoryStore

from gradsharding._tools.trials.errors import TrialFailed
from gradsharding._tools.trials.workers.dispatch import Dispatcher
from gradsharding._tools.trials.workers.pool import TaskFailed
from gradsharding._tools.trials.workers.site_round import TrialSite, Work
from gradsharding.api.pointer import Model, Pointer, SeriesState

MODEL = Model("trial", "1.safetensors", etag="1", bytes=8)
OPEN = Pointer("trial", SeriesState.COLLECTING, 2, 5, "trial", "2/", 1, 3, None, "Weights", MODEL)


class Workers:
    """Finishes each task at once, unless ``futures`` has one for its site."""

    def __init__(self, folder, bucket):
        self.bucket = bucket
        self.futures = {}
        self.tasks = []
        self.invited = []
        self.warnings = {}
        self.sites = {}
        for index, name in enumerate("abc"):
            (folder / name).mkdir()
            self.sites[name] = TrialSite(name, index, folder / name, folder, folder / "log", {})
        self._dispatcher = Dispatcher(
            Work(print, print, count=3),
            self.sites.values(),
            self._submit,
            self.invited.append,
            self.warnings.__setitem__,
        )

    def _submit(self, task):
        self.tasks.append(task)
        done = Future()
        done.set_result([])
        return self.futures.pop(task.site.name, done)

    def serve(self, **changes):
        """Return the names of the sites that were asked to train, and to score."""
        self.tasks.clear()
        asyncio.run(self._dispatcher.serve(replace(OPEN, **changes), self.bucket))
        trainers = sorted(task.site.name for task in self.tasks if task.trains)
        scorers = sorted(task.site.name for task in self.tasks if task.scores)
        return "".join(trainers), "".join(scorers)


@pytest.fixture
def workers(tmp_path):
    with closing(MemoryStore()) as store:
        yield Workers(tmp_path, store.bucket("trial"))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ("abc", "abc")),
        ({"sample": ("b",)}, ("b", "b")),
        ({"evaluators": ("c",)}, ("ab", "c")),
        ({"evaluators": ("c",), "state": SeriesState.FINISHED}, ("", "c")),
        ({"evaluators": ("c",), "trainers_score": True, "sample": ("a",)}, ("a", "ac")),
        ({"state": SeriesState.AGGREGATING}, ("", "")),
    ],
)
def test_pointer_decides_who_trains_and_scores(workers, changes, expected):
    assert workers.serve(evaluation="scores/", **changes) == expected


def test_site_is_invited_once_when_first_sampled(workers):
    workers.serve(sample=("b",))
    workers.serve(sample=("a", "b"))
    assert workers.invited == ["b", "a"]


def test_stored_update_is_repeated_only_if_unusable_or_unrecorded(workers):
    for name in "abc":
        workers.bucket.put_new(f"2/{name}.safetensors", name.encode())
    workers.sites["c"].unfinished.touch()
    assert workers.serve(unusable=(workers.bucket.etag("2/b.safetensors"),)) == ("bc", "")
    assert workers.bucket.stat("2/c.safetensors") is None


def test_failure_names_site_and_round_and_withdraws_other_tasks(workers):
    workers.serve()
    queued = Future()
    failed = Future()
    failed.set_exception(TaskFailed("no labels"))
    workers.futures = {"a": queued, "b": failed}
    with pytest.raises(TrialFailed, match=r"^b .*round 2.*no labels"):
        workers.serve()
    assert queued.cancelled()


def test_site_that_missed_a_deadline_gets_no_task_until_it_has_finished(workers):
    workers.serve()
    running = Future()
    running.set_running_or_notify_cancel()
    workers.futures = {"a": running, "b": Future()}
    assert workers.serve(deadline=0) == ("abc", "")
    assert workers.serve(deadline=0, round=3) == ("bc", "")
    running.set_result(["too late"])
    assert workers.serve(round=4) == ("abc", "")
    assert workers.warnings == {"a": "too late"}

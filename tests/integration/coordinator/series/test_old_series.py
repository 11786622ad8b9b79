"""Steps of a series with a long history, with and without a usable summary."""

import asyncio
import json
import tracemalloc
from dataclasses import replace

import pytest
from support.access_world import POINTER, series
from support.long_history import falling_loss
from support.memory_store import MemoryStore
from support.old_series import BEST, OldSeries
from support.stepped_series import model_key

from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._coordinator.series.history import newest_near
from gradsharding._coordinator.series.ranking.ranker import Ranker
from gradsharding._coordinator.series.summary import commit_of, read_summary, write_summary
from gradsharding._shared.documents.evaluation import read_record, record_key
from gradsharding._tools.running.series_loop import SeriesRun
from gradsharding.api.pointer import SeriesState
from gradsharding.errors import StoreRefused

AGE = 150
SOAK_AGE = 10_000
KEY = "summary/model.safetensors.series.json"
SCORES = pytest.mark.parametrize("scores", [{}, {"evaluation": {}}], ids=["updates", "evaluated"])


@pytest.fixture
def store():
    with MemoryStore() as store:
        yield store


def forge(old, change):
    """Store a wrong summary with a valid checksum."""
    stored = read_summary(old.spec, old.bucket)
    change(stored)
    commit = commit_of(committed_manifest(old.bucket, model_key(AGE)))
    write_summary(old.spec, old.bucket, AGE, commit, stored)


@pytest.mark.parametrize(
    "damage",
    [
        lambda body: body[:100],
        lambda body: body.replace(b'"version":1', b'"version":2'),
        lambda body: body.replace(b'"count":', b'"count":1'),
    ],
)
def test_round_opens_with_the_offered_best_model_while_the_summary_is_rebuilt(store, damage):
    old = OldSeries(store, AGE)
    old.settle()
    intact = old.bucket.get(KEY)
    old.bucket.put(KEY, damage(intact))
    old.restart()
    for decision in old.steps():
        assert old.pointer.collects(AGE + 1)
        assert old.pointer.best.key == model_key(BEST)
        best = decision.position.standing.best
        assert best is None or best.model == model_key(BEST)
    assert old.bucket.get(KEY) == intact
    assert old.models() == {0, BEST, AGE - 1, AGE}


@SCORES
def test_longest_step_of_a_rebuild_does_not_grow(store, scores):
    def longest(age):
        old = OldSeries(store, age, **scores)
        return max(len(old.requests) for _ in old.steps())

    assert longest(550) <= longest(250) + 10


def test_pointer_gets_the_result_of_a_replay(store):
    old = OldSeries(store, AGE, retention=None)
    old.settle()
    assert old.pointer.best.key == model_key(BEST)


def test_partial_ranking_does_not_use_up_the_patience(store):
    def loss(number):
        return 0.5 if number == AGE - 1 else 1.0

    old = OldSeries(store, AGE, loss, best={"metric": "loss", "mode": "Min", "patience": 3})
    assert old.settle().position.progress.stop is None


def test_sites_are_dismissed_only_with_the_best_model(store):
    old = OldSeries(store, AGE, rounds=AGE)
    old.bucket.put("3/updates/north.safetensors", b"late")
    for decision in old.steps():
        assert decision.position.ended is (None if decision.is_housekeeping else True)
        assert old.pointer is None or old.pointer.best.key == model_key(BEST)
    assert old.pointer.state is SeriesState.FINISHED
    assert old.bucket.stat("3/updates/north.safetensors") is None


def test_run_prunes_a_finished_series_before_it_returns(store):
    old = OldSeries(store, AGE, rounds=AGE, retention=None)
    spec = replace(old.spec, retention=series(retention={"rounds": 2}).retention)
    messages = []
    run = SeriesRun(old.world.session(spec), None, messages.append)
    assert asyncio.run(run.run()).standing.best.model == model_key(BEST)
    assert sum("pruning" in message for message in messages) == 1
    assert old.models() == {0, BEST, AGE - 1, AGE}


@SCORES
def test_summary_that_overlooks_the_best_model_does_not_delete_it(store, scores):
    old = OldSeries(store, AGE, **scores)
    old.settle()
    early = Ranker(old.spec, old.bucket, old.bucket)
    early.catch_up(0 if scores else 1)
    if scores:
        early.tracker.add_evaluations(read_record(old.bucket, POINTER, 0))
    assert early.best_round == 0
    forge(old, lambda stored: stored.ranking["all"].update(tracker=early.tracker.state()))
    old.restart()
    old.settle()
    assert old.models() == {0, BEST, AGE - 1, AGE}
    assert old.pointer.best.key == model_key(BEST)


def test_summary_with_an_invented_value_is_ignored(store):
    def invent(stored):
        leader = stored.ranking["all"]["tracker"]["rankings"][0]["leader"]
        leader["best"].update(round=1, value=-1.0, model=model_key(0))

    old = OldSeries(store, AGE)
    old.settle()
    forge(old, invent)
    old.restart()
    old.settle()
    assert BEST in old.models()


def test_summary_cannot_expire_the_newest_rounds(store):
    old = OldSeries(store, AGE)
    old.settle()
    forge(old, lambda stored: stored.retention.update(next=999, to_prune=[[AGE - 5, 999]]))
    old.restart()
    old.settle()
    assert old.models() == {0, BEST, AGE - 1, AGE}


def test_summary_is_void_once_its_round_has_run_again(store):
    old = OldSeries(store, AGE)
    old.settle()
    key = f"{model_key(AGE)}.manifest.json"
    manifest = json.loads(old.bucket.get(key))
    manifest["committed"] += 1
    manifest["metrics"]["loss"]["mean"] = 0.0
    old.bucket.put(key, json.dumps(manifest).encode())
    old.restart()
    old.settle()
    assert old.pointer.best.key == model_key(AGE - 1)


def test_series_warns_and_continues_without_access_to_the_summary(store):
    def deny(_operation, key):
        if key == KEY:
            raise StoreRefused("AccessDenied")

    old = OldSeries(store, AGE)
    store.before = deny
    standing = old.settle().position.standing
    assert standing.best.model == model_key(BEST)
    assert [warning.code for warning in standing.warnings] == ["UpkeepFailed"]


def test_discarded_model_is_not_offered_during_the_replay(store):
    old = OldSeries(store, AGE, falling_loss, retention={"rounds": 5})
    old.settle()
    old.spec = replace(old.spec, discarded_rounds=(AGE - 1,))
    for _ in old.steps():
        assert old.pointer.best is None or old.pointer.best.key == model_key(AGE - 2)
    assert old.pointer.best.key == model_key(AGE - 2)


@SCORES
def test_successor_of_a_lost_model_is_found_once_and_in_little_memory(store, scores):
    old = OldSeries(store, 400, **scores)
    old.settle()
    old.bucket.delete([model_key(BEST)])
    old.restart()
    tracemalloc.start()
    try:
        standing = old.settle().position.standing
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1 << 20
    assert standing.best.model == model_key(0)
    assert [warning.code for warning in standing.warnings] == ["BestUnavailable"]
    old.restart()
    assert [decision.position.standing for decision in old.steps()] == [standing]


def test_old_record_that_was_left_open_is_frozen(store):
    old = OldSeries(store, AGE, evaluation={})
    record = replace(read_record(old.bucket, POINTER, 5), frozen=None, sites={})
    old.bucket.put(record_key(POINTER, 5), record.to_json())
    old.settle()
    old.world.clock.now += 600
    old.settle()
    assert read_record(old.bucket, POINTER, 5).frozen is not None
    assert old.pointer.best.key == model_key(BEST)


def test_outdated_hint_does_not_hide_the_rounds_after_a_deleted_one(store):
    old = OldSeries(store, AGE)
    old.settle()
    old.bucket.delete([info.key for info in old.bucket.list("101/")])
    assert newest_near(old.spec, old.bucket, 100, is_announced=False) is None
    assert newest_near(old.spec, old.bucket, 110, is_announced=False) is None
    assert newest_near(old.spec, old.bucket, AGE - 3, is_announced=False) == AGE


def count_requests(store, age):
    """Return the requests of the first rebuild, and of the actions whose cost must not grow."""
    old = OldSeries(store, age)
    rebuild = [len(old.requests) for _ in old.steps()]
    old.restart()
    restart = len(old.requests_to_settle())
    old.spec = replace(old.spec, trainer_settings={"lr": 0.1})
    edit = len(old.requests_to_settle())
    return sum(rebuild), {"edit": edit, "restart": restart, "longest step": max(rebuild)}


@pytest.mark.soak
@pytest.mark.timeout(0)
def test_requests_of_a_very_old_series_at_most_double(store):
    young_rebuild, young = count_requests(store, 100)
    old_rebuild, old = count_requests(store, SOAK_AGE)
    print(f"requests at round 100: {young}, rebuild: {young_rebuild}")
    print(f"requests at round {SOAK_AGE}: {old}, rebuild: {old_rebuild}")
    for action, count in old.items():
        assert 0 < count <= 2 * young[action], action


@pytest.mark.soak
@pytest.mark.timeout(0)
def test_very_old_series_with_many_members_finds_a_successor_in_little_memory(store):
    def forbid_full_listing(operation, key):
        # The memory store builds a listing at once, which would count as the series' memory.
        assert (operation, key) != ("list", "")

    old = OldSeries(store, SOAK_AGE, members=[f"site-{index}" for index in range(100)])
    assert old.settle().position.standing.best.model == model_key(BEST)
    store.before = forbid_full_listing  # also ends the recording of requests
    old.bucket.delete([model_key(BEST)])
    tracemalloc.start()
    try:
        old.restart()  # so that everything that the runner holds is traced
        standing = old.settle().position.standing
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    print(f"peak at round {SOAK_AGE}: {peak / (1 << 20):.2f} MiB")
    assert standing.best.model == model_key(0)
    assert old.pointer.best.key == model_key(0)
    assert peak < 5 << 20

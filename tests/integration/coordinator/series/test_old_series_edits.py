"""Edits and faults must have the same result in a series with a long history as in a young one."""

from dataclasses import replace

import pytest
from support.access_world import POINTER, series
from support.memory_store import MemoryStore
from support.old_series import BEST, OldSeries
from support.stepped_series import model_key

from gradsharding._coordinator.series.pointer.desired import Announcement
from gradsharding._coordinator.series.summary import summary_key
from gradsharding._shared.documents.evaluation import read_record, record_key
from gradsharding.api.pointer import SeriesState
from gradsharding.errors import StoreRefused, StoreUnreachable

AGE = 60


@pytest.fixture
def store():
    with MemoryStore() as store:
        yield store


def done_without_members(store):
    old = OldSeries(store, AGE, rounds=AGE)
    old.spec = replace(old.spec, members=None)
    old.restart()
    return old


def fail_manifest(store, number, error):
    def fail(_operation, key):
        if key == f"{model_key(number)}.manifest.json":
            raise error

    store.before = fail


@pytest.mark.parametrize("number", [5, 40], ids=["first piece", "later piece"])
def test_outage_during_the_replay_does_not_finish_a_series_without_its_best_model(store, number):
    old = done_without_members(store)
    working = store.before
    fail_manifest(store, number, StoreUnreachable("timed out"))
    assert old.settle().position.ended is None
    store.before = working
    final = old.settle().position
    assert final.ended
    assert final.standing.best.model == model_key(BEST)


def test_denied_manifest_does_not_keep_a_series_without_members_from_finishing(store):
    old = done_without_members(store)
    fail_manifest(store, 40, StoreRefused("AccessDenied"))
    final = old.settle().position
    assert final.ended
    assert "UpkeepFailed" in [warning.code for warning in final.standing.warnings]


def test_raising_lowered_rounds_does_not_run_a_deleted_round_again(store):
    old = OldSeries(store, AGE, rounds=AGE, retention=None)
    old.settle()
    old.bucket.delete([info.key for info in old.bucket.list("41/")])
    old.spec = replace(old.spec, rounds=40)
    assert old.settle().position.ended
    old.spec = replace(old.spec, rounds=100)
    assert old.settle().position.number == AGE + 1


def test_deleted_model_is_not_offered_while_its_successor_is_sought(store):
    old = OldSeries(store, AGE)
    old.settle()
    old.bucket.delete([model_key(BEST)])
    old.restart()
    for _ in old.steps():
        assert old.pointer.best is None or old.pointer.best.key != model_key(BEST)


def test_summary_does_not_change_the_results_of_edits():
    edits = [
        {"retention": series(retention={"rounds": 20}).retention},
        {"best": series(best={"metric": "loss", "mode": "Max"}).best},
        {"discarded_rounds": (55,)},
        {"best": None},
        {"retention": series(retention={"rounds": 2}).retention},
        {"best": series(best={"metric": "loss", "mode": "Min"}).best},
    ]

    def results(has_summary):
        with MemoryStore() as store:
            old = OldSeries(store, AGE, retention={"rounds": 40})
            old.settle()
            for edit in edits:
                if not has_summary:
                    old.bucket.delete([summary_key(old.spec)])
                old.spec = replace(old.spec, **edit)
                position = old.settle().position
                yield position.number, position.standing.best, old.models()

    assert list(results(has_summary=True)) == list(results(has_summary=False))


def test_old_open_evaluation_does_not_use_up_the_patience(store):
    age = 22  # short enough to be ranked before the next round starts

    def loss(number):
        return 0.5 if number == age - 1 else 1.0

    old = OldSeries(store, age, loss, evaluation={})
    record = replace(read_record(old.bucket, POINTER, 5), frozen=None, sites={})
    old.bucket.put(record_key(POINTER, 5), record.to_json())
    session = old.world.session(old.spec)
    session.read_pointer()
    session.observe()
    session.publish(Announcement(SeriesState.AGGREGATING, age))
    old.spec = replace(old.spec, best=replace(old.spec.best, patience=3))
    old.restart()
    assert old.settle().position.progress.stop is None

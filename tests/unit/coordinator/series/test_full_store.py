"""Retention in a store that is full, or that keeps what is deleted."""

from contextlib import suppress

import pytest
from support.access_world import COLLECTING, World, series
from support.memory_store import MemoryStore
from support.stepped_series import model_key, update_key

from gradsharding._coordinator.series.history_limits import HistoryLimits
from gradsharding._coordinator.series.housekeeping.retention import are_updates_pruned, is_pruned
from gradsharding._coordinator.series.session import SeriesSession
from gradsharding.errors import StoreNotWritable

LOSSES = (3.0, 1.0, 2.0, 4.0)
"""An update reports on the model that it started from, so the first round has the best model."""


@pytest.fixture
def world():
    with MemoryStore(min_part=4096) as store:
        yield World(store)


def run_rounds(world, spec):
    session = world.session(spec)
    for loss in LOSSES:
        world.open(session)
        world.commit(session, loss)
    return session


def fill(world):
    def reject(operation, _key):
        if operation.startswith(("put", "create")):
            raise StoreNotWritable("the store is full", "XMinioAdminBucketQuotaExceeded")

    world.store.before = reject


def stored(world, key_of):
    return [number for number in range(1, 5) if world.bucket.stat(key_of(number))]


def with_updates(world):
    return stored(world, lambda number: update_key(number, "north"))


def step_in_full_store(world, **changes):
    """Start a runner with another spec. It cannot write the pointer for its round."""
    session = world.session(series(**changes))
    session.read_pointer()
    fill(world)
    with pytest.raises(StoreNotWritable):
        world.step(session)
    return session


@pytest.mark.parametrize(
    ("kind", "models", "is_marked"),
    [("updates", [1, 2, 3, 4], are_updates_pruned), ("rounds", [1, 3, 4], is_pruned)],
)
def test_retention_frees_a_full_store_and_writes_its_records_later(world, kind, models, is_marked):
    best = {"metric": "loss", "mode": "Min"}
    world.open(run_rounds(world, series(best=best)))
    session = step_in_full_store(world, best=best, retention={kind: 2})
    assert with_updates(world) == [3, 4]
    assert session.pointer.stored.best.key == model_key(1)
    assert stored(world, model_key) == models
    assert [warning.code for warning in session.maintain().warnings if "full" in warning.message]

    world.store.before = lambda *_: None
    world.step(session)
    assert not any("full" in warning.message for warning in session.maintain().warnings)
    assert session.pointer.stored.state is COLLECTING
    assert all(is_marked(world.bucket, model_key(number)) for number in (1, 2))
    assert any(
        key.endswith(".best.series.json") for key in world.store.content("federation").objects
    )


def test_records_and_the_best_model_survive_an_edit_in_a_full_store(world):
    best = {"metric": "loss", "mode": "Min"}
    world.open(run_rounds(world, series(best=best)))
    session = step_in_full_store(world, best=best, retention={"rounds": 2})
    session.update(series(retention={"rounds": 2}))

    world.store.before = lambda *_: None
    world.step(session)
    session.maintain()
    assert session.pointer.stored.best is None
    assert stored(world, model_key) == [1, 3, 4]
    assert is_pruned(world.bucket, model_key(2))


def test_runner_that_restarts_before_the_records_are_written_continues(world):
    changes = {"best": {"metric": "loss", "mode": "Min"}, "retention": {"rounds": 2}}
    world.open(run_rounds(world, series(best=changes["best"])))
    step_in_full_store(world, **changes)

    world.store.before = lambda *_: None
    session = world.session(series(**changes))
    session.read_pointer()
    world.step(session)
    assert session.maintain().best.model == model_key(1)
    assert (session.progress.current, session.progress.succeeded) == (5, 4)
    assert stored(world, model_key) == [1, 3, 4]


def test_model_of_a_pointer_that_could_not_advance_is_kept(world):
    run_rounds(world, series())
    session = step_in_full_store(world, retention={"rounds": 2})
    assert session.pointer.stored.model.key == model_key(3)
    assert stored(world, model_key) == [2, 3, 4]


def test_nothing_is_freed_while_going_back_cannot_be_recorded(world):
    world.open(run_rounds(world, series()))
    step_in_full_store(world, retention={"rounds": 2}, discardedRounds=[2])
    assert stored(world, model_key) == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("is_versioned", "changes", "count"),
    [
        (True, {"retention": {"updates": 1}}, 1),
        (True, {}, 0),
        (False, {"retention": {"rounds": 2}}, 0),
    ],
)
def test_retention_in_a_versioned_bucket_has_one_warning(world, is_versioned, changes, count):
    world.store.versioned = is_versioned
    session = run_rounds(world, series(**changes))
    world.open(session)
    warnings = [one for one in session.maintain().warnings if one.code == "VersionsKept"]
    assert len(warnings) == count
    assert all("'federation'" in warning.message for warning in warnings)


def test_full_store_is_not_pruned_before_the_best_model_is_known(world):
    session = world.session(series(rounds=9))
    for loss in (5.0, 4.0, 3.0, 2.0, 1.0, 6.0, 7.0, 8.0):
        world.open(session)
        world.commit(session, loss)
    world.open(session)
    spec = series(rounds=9, best={"metric": "loss", "mode": "Min"}, retention={"rounds": 2})
    limits = HistoryLimits(min_rounds=1, first_piece=1, piece=3)
    session = SeriesSession(spec, *(world.bucket,) * 3, world.clock, limits=limits)
    session.read_pointer()
    fill(world)
    with suppress(StoreNotWritable):
        session.free_space()
    assert world.bucket.stat(model_key(4))

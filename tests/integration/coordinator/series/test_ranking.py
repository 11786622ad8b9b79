"""The best model, discards and patience when models, rounds or sites have gone."""

import json
from dataclasses import replace

import pytest
from support.access_world import World, series
from support.memory_store import MemoryStore
from support.stepped_series import model_key

from gradsharding._coordinator.series.ranking.best import BestTracker
from gradsharding._coordinator.series.ranking.ranker import Ranker
from gradsharding._coordinator.series.ranking.replay import RECHECKED_MISSING
from gradsharding._shared.documents.evaluation import Evaluation, ModelId, evaluation_key
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._tools.reports.reader import SeriesReader
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.restarts import Restart

LOSS = {"metric": "loss", "mode": "Min"}


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


class Run:
    """A runner and a watcher that both keep running."""

    def __init__(self, world, **changes):
        self.world = world
        self.session = world.session(series(rounds=20, **changes))
        self.watcher = self.reader()
        world.open(self.session)

    def reader(self):
        runtime = Runtime(open_buckets=lambda *_: (self.world.bucket,) * 2)
        return SeriesReader(self.session.series, runtime)

    def play(self, *losses):
        """Complete a round for each loss. A round fails for None."""
        for loss in losses:
            self.world.commit(self.session, loss, has_update=loss is not None)
            self.world.open(self.session)
            self.session.maintain()

    def edit(self, **changes):
        self.session.update(replace(self.session.series, **changes))
        return self.session.observe()

    def delete_rounds(self, *numbers):
        bucket = self.world.bucket
        for number in numbers:
            bucket.delete([info.key for info in bucket.list(f"{number}/")])

    def best(self):
        """Return the number of the best model, on which every process must agree."""
        spec = self.session.series
        self.world.open(self.session)
        best = self.session.maintain().best
        restarted = self.world.session(spec)
        assert restarted.observe() == self.session.progress
        assert restarted.maintain().best == best
        assert self.reader().read().best == best
        assert self.watcher.update(spec, self.watcher.pointer()).best == best
        assert self.watcher.pointer().best.key == best.model
        assert self.world.bucket.stat(best.model) is not None
        return spec.model_number(best.model)


def reported(value, weight=100, clients="ab", metric="loss"):
    return {
        "outcome": "Succeeded",
        "committed": 1000,
        "output": {"key": "model", "etag": "etag"},
        "parts": [{"bytes": 1, "sha256": "0" * 64}],
        "participants": [{"key": f"{name}.safetensors", "etag": name} for name in clients],
        "metrics": {metric: {"mean": value, "count": len(clients), "weight": weight}},
    }


def test_best_remaining_model_is_kept_after_going_back(world):
    run = Run(world, best=LOSS, retention={"rounds": 3})
    run.play(9, 2, 5, 4, 1)
    assert run.best() == 4
    run.edit(discarded_rounds=(4,))
    assert run.best() == 3
    assert "BestUnavailable" in [warning.code for warning in run.session.standing.warnings]
    run.play(6, 7, 7, 7)
    assert run.best() == 3
    run.play(1)
    assert run.best() == 10
    assert world.bucket.stat(model_key(3)) is None


@pytest.mark.parametrize(("entry", "value"), [(1, 5), (3, 3)])
def test_discarded_round_scores_only_the_model_before_it(world, entry, value):
    run = Run(world, best=LOSS)
    run.play(5, 4, 3, 1)
    run.edit(discarded_rounds=(entry,))
    assert run.best() == entry - 1
    assert run.session.standing.best.value == value


def test_edit_of_best_ranks_the_remaining_models(world):
    run = Run(world, best=LOSS, retention={"rounds": 2})
    run.play(3, 9, 1, 5)
    assert run.best() == 2
    run.edit(best=replace(run.session.series.best, mode="Max"))
    assert run.best() == 3


def test_deleted_model_is_the_best_again_once_restored(world):
    run = Run(world, best=LOSS)
    run.play(5, 1, 2)
    model = world.bucket.get(model_key(1))
    world.bucket.delete([model_key(1)])
    run.play(3)
    assert run.best() == 2
    world.bucket.put(model_key(1), model)
    run.play(3)
    assert run.best() == 1


def test_requests_do_not_grow_with_the_deleted_models(world):
    ranker = Ranker(series(rounds=99, best=LOSS), world.bucket, None)
    for number in range(1, 3 * RECHECKED_MISSING):
        body = json.dumps(reported(-number)).encode()
        world.bucket.put(f"{model_key(number)}.manifest.json", body)
        requests = world.record()
        ranker.catch_up(number)
        ranker.catch_up(number)
        assert len(requests) <= RECHECKED_MISSING + 3
        assert ranker.best_round == 0


@pytest.mark.parametrize("deleted", [(2,), (2, 3), (1, 2, 3)])
def test_deleted_round_is_discarded(world, deleted):
    run = Run(world)
    run.play(1, 1, 1, 1)
    run.delete_rounds(*deleted)
    progress = run.edit(discarded_rounds=(2,))
    assert run.session.series.restarts.latest == Restart(6, 1, (2, 3, 4), (5,))
    assert (progress.missing_model is not None) == (1 in deleted)


def test_deleted_round_that_was_skipped_has_no_descendants(world):
    run = Run(world, onRoundFailure="Skip")
    run.play(1, None, 1, 1)
    run.delete_rounds(2, 3)
    assert run.edit(discarded_rounds=(2,)).last_successful_round == 4
    assert run.edit(discarded_rounds=(2, 3)).last_successful_round == 1


def unimproved_after_each(documents, metric="loss"):
    tracker = BestTracker(series(rounds=20, best={"metric": metric, "mode": "Min", "patience": 2}))
    counts = []
    for number, document in enumerate(documents, 1):
        tracker.add(number, Manifest(document))
        counts.append(tracker.unimproved)
    return counts


@pytest.mark.parametrize(
    ("weight", "losses", "counts"),
    [
        (10, (4, 3, 2, 2, 3), [0, 0, 0, 1, 2]),
        (10, (9, 8, 7, 7, 8), [0, 0, 0, 1, 2]),
        (60, (9, 8, 7, 7, 8), [1, 0, 0, 1, 2]),
    ],
)
def test_patience_follows_the_updates_of_the_remaining_site(weight, losses, counts):
    later = [reported(loss, weight, "a") for loss in losses]
    assert unimproved_after_each([reported(5), *later]) == [0, *counts]


def test_patience_runs_out_with_sampled_sites():
    assert unimproved_after_each(reported(1, clients=name) for name in "abc") == [0, 1, 2]


def test_patience_waits_while_the_direction_is_in_doubt():
    rising = [reported(value, metric="accuracy") for value in (0.1, 0.2, 0.3)]
    assert unimproved_after_each(rising, "accuracy") == [0, 0, 0]


def test_patience_follows_the_evaluations_of_the_remaining_site(world):
    members = ("north", "south", "west")
    run = Run(world, members=members, best=LOSS | {"patience": 2}, evaluation={})
    for loss in (5, 4, 3, 2, 2, 2):
        assert run.session.progress.stop is None
        pointer = run.watcher.pointer()
        scores = Evaluation(ModelId(pointer.model.key, pointer.model.etag), {"loss": loss})
        for member in members:
            world.bucket.put(evaluation_key(pointer.evaluation, member), scores.to_json())
        world.clock.now += 6
        run.session.renew_access()
        members = ("north",)
        run.edit(members=series(members).members)
        run.play(9)
    assert run.session.progress.stop.round == 6
    assert run.best() == 3


@pytest.mark.parametrize(("losses", "stops"), [((5, 4), False), ((5, 6), True)])
def test_patience_counts_a_model_once_after_going_back(world, losses, stops):
    run = Run(world, best=LOSS | {"patience": 1})
    run.play(*losses)
    assert run.edit(discarded_rounds=(2,)).stop is None
    run.play(losses[-1])
    assert (run.session.progress.stop is not None) == stops

"""A series without rounds only scores its model."""

from functools import partial

import pytest
from simulation.features import members
from simulation.ledger import model_key

from gradsharding.errors.reason import Reason


@pytest.fixture
def start(start):
    return partial(start, rounds=0, members=members("ab"), evaluation={"deadlineSeconds": 500})


@pytest.mark.parametrize(
    ("fields", "scorers"),
    [
        ({}, "ab"),
        ({"compression": "Int8"}, "ab"),
        ({"lateUpdates": {"maxStaleness": 2}}, "ab"),
        ({"sampling": {"count": 1}}, "ab"),
        ({"best": {"metric": "loss", "mode": "Min"}}, "ab"),
        ({"members": members("ab", "e")}, "e"),
    ],
)
def test_every_member_scores_the_model_and_none_trains(start, fields, scorers):
    world = start(**fields)
    assert world.settle() is Reason.FINISHED
    assert "".join(world.ledger.evaluations(0)["sites"]) == scorers
    assert world.pointer.model.key == model_key(0)
    assert world.pointer.only_scores
    assert not world.ledger.manifests
    assert not [key for key in world.ledger.objects if "/updates/" in key]
    assert world.status.standing.warnings == ()


def test_series_waits_for_a_late_site_across_a_restart(start):
    world = start()
    world.sites["b"].stop()
    world.run_until(lambda: world.status and world.status.awaited == ("b",))
    world.start_runner()
    world.sites["b"].start()
    assert world.settle() is Reason.FINISHED
    assert list(world.ledger.evaluations(0)["sites"]) == ["a", "b"]


def test_series_that_nobody_scores_fails_until_a_site_does(start):
    world = start()
    for site in world.sites.values():
        site.stop()
    assert world.settle() is Reason.NO_SCORES
    assert world.status.ended is False
    world.sites["b"].start()
    world.run_until(
        lambda: any(key.endswith(".evaluations/0/b.json") for key in world.ledger.objects)
    )
    world.start_runner()
    world.run_until(lambda: world.status and world.status.reason is Reason.FINISHED)


def test_rounds_can_follow_the_scores(start):
    world = start()
    assert world.settle() is Reason.FINISHED
    world.edit(rounds=1)
    for name in world.sites:
        world.start_site(name)
    assert world.settle() is Reason.FINISHED
    assert world.pointer.model.key == model_key(1)
    assert not world.pointer.only_scores

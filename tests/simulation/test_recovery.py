"""Restores, new keys and dead runners. ``settle`` also compares every model with the oracle's."""

from math import inf

import pytest
from simulation.features import DEADLINE_SECONDS, MOMENTUM, members
from simulation.ledger import model_key
from simulation.world import MAIN, RIVAL

from gradsharding._coordinator.series.session import RIVAL_GRACE_SECONDS
from gradsharding.api.pointer import SeriesState
from gradsharding.errors.reason import Reason

only_run = pytest.mark.parametrize("start", ["run"], indirect=True)
only_operator = pytest.mark.parametrize("start", ["operator"], indirect=True)


def let_rival_open_round_2_and_die(world):
    main = world.runners[MAIN].process
    main.frozen_until = inf
    world.reach(2)
    world.stop_runner(RIVAL)
    world.stop_sites()
    main.frozen_until = 0.0


@only_run
def test_pause_closes_the_round_of_a_dead_runner(start):
    world = start()
    world.reach(1)
    world.start_runner(RIVAL)
    let_rival_open_round_2_and_die(world)
    world.edit(suspend=True)
    assert world.settle() is Reason.SUSPENDED
    assert world.pointer.state is SeriesState.AGGREGATING


@only_run
def test_paused_runner_yields_to_another_only_until_its_deadline(start):
    world = start()
    world.reach(1)
    world.start_runner(RIVAL)
    world.edit(suspend=True)
    world.scheduler.run(0.1)
    let_rival_open_round_2_and_die(world)
    assert world.settle() is Reason.SUSPENDED
    assert world.pointer.collects(2)
    assert "Another runner has opened round 2" in world.status.message
    world.scheduler.run(RIVAL_GRACE_SECONDS)
    assert world.pointer.state is SeriesState.AGGREGATING


@only_operator
def test_member_that_is_removed_after_a_restore_does_not_count(start):
    world = start(rounds=1, members=members("ab"))
    world.sites["a"].training_seconds = 5
    world.run_until(lambda: "b" in world.ledger.stored_updates(1))
    world.restore()
    world.edit(members=members("a"))
    assert world.settle() is Reason.FINISHED
    assert [training.site for training in world.ledger.claimed_participants(1)] == ["a"]


@only_operator
def test_restore_in_the_middle_of_a_commit_names_the_objects_to_delete(start):
    world = start(rounds=1, aggregation=MOMENTUM)
    world.run_until(lambda: world.ledger.has_model(1))
    world.restore()
    for key in (model_key(1), "1/state/momentum.safetensors"):
        assert world.settle() is Reason.OUTPUT_EXISTS
        assert key in world.status.message
        world.bucket.delete([key])
    assert world.settle() is Reason.FINISHED


@only_operator
def test_round_outlasts_rejected_keys_and_waits_for_new_invitations(start):
    world = start(rounds=1, members=members("ab"))
    world.reach(1)
    world.keys.replace_secret(2 * DEADLINE_SECONDS)
    assert world.settle() is Reason.MEMBERS_EXPIRED
    assert world.status.expired == ("a", "b")
    world.start_sites()
    assert world.settle() is Reason.FINISHED


@only_run
def test_upload_just_before_a_key_change_does_not_hide_the_lockout(start):
    world = start(members=members("ab"))
    world.run_until(lambda: world.ledger.stored_updates(1))
    world.keys.replace_secret(0)
    world.start_runner()
    assert world.settle() is Reason.MEMBERS_EXPIRED
    assert world.status.expired == ("a", "b")


@only_operator
def test_key_change_during_a_renewal_does_not_hide_the_lockout(start):
    world = start(members=members("ab"))
    world.reach(1)
    after_request = world.store.after

    def change_keys_after_first_renewal(operation, key):
        after_request(operation, key)
        if operation == "put_over" and ".access/a/" in key:
            world.store.after = after_request
            world.keys.replace_secret(0)

    world.store.after = change_keys_after_first_renewal
    assert world.settle() is Reason.MEMBERS_EXPIRED
    assert world.status.expired == ("a", "b")

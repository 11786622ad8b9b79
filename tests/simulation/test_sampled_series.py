"""Series in which two of five sites train. ``samples`` checks every draw and write URL."""

import json

import pytest
from simulation.features import ADAM, DEADLINE_SECONDS, members
from simulation.ledger import POINTER
from simulation.samples import draw_order
from simulation.world import MAIN, RIVAL, WRITES

from gradsharding._shared.documents.evaluation import record_key
from gradsharding.errors.reason import Reason

NAMES = "abcdf"
SAMPLED = {"members": members(NAMES), "sampling": {"count": 2}, "min_count": 2}


def order(number, seed=0):
    return draw_order(seed, number, NAMES)


def used(world, number):
    return {training.site for training in world.ledger.participants(number)}


def test_only_the_sample_trains_and_scores_and_all_get_the_final_model(start):
    world = start(**SAMPLED, aggregation=ADAM, evaluation={})
    assert world.settle() is Reason.FINISHED
    trained = sorted((training.round, training.site) for training in world.ledger.trainings)
    assert trained == sorted((number, name) for number in (1, 2, 3) for name in order(number)[:2])
    assert {site.final_model for site in world.sites.values()} == {3}
    scores = json.loads(world.bucket.get(record_key(POINTER, 1)))
    assert set(scores["members"]) == set(scores["sites"]) == set(order(2)[:2])


def stop(world, names):
    for name in names:
        world.sites[name].stop()


def retry_with(world, **changes):
    world.edit(**changes)
    if world.mode == "operator":  # ``edit`` has already restarted ``run``
        world.settle()
        world.retry_failed_round()


def test_retry_adds_the_next_names_after_the_reserve(start):
    fields = {"sampling": {"count": 1}, "min_count": 1, "onRoundFailure": "Retry", "retries": 1}
    world = start(**SAMPLED | fields, rounds=1)
    stop(world, order(1)[:2])
    assert world.settle() is Reason.FINISHED
    assert world.samples.recorded[1] == [order(1)[:size] for size in (1, 2, 3)]
    assert used(world, 1) == {order(1)[2]}


def test_removed_member_is_replaced_when_the_failed_round_runs_again(start):
    world = start(**SAMPLED, rounds=1)
    stop(world, order(1)[:3])
    assert world.settle() is Reason.ROUND_FAILED
    retry_with(world, members=members(order(1)[1:]))
    assert world.settle() is Reason.FINISHED
    assert used(world, 1) == set(order(1)[3:])


def test_edits_apply_from_the_next_round_even_after_a_restore(start):
    world = start(members=members(NAMES), rounds=4)
    for number, sampling in enumerate([{"count": 2}, {"count": 3, "seed": 7}, None], 1):
        world.reach(number)
        world.edit(sampling=sampling)
        world.restore()
    assert world.settle() is Reason.FINISHED
    expected = [NAMES, order(2)[:2], order(3, seed=7)[:3], NAMES]
    assert [used(world, number) for number in (1, 2, 3, 4)] == list(map(set, expected))


def test_sites_that_wait_follow_new_keys_and_a_restart(start):
    world = start(**SAMPLED, rounds=4, compression="Int8")
    world.reach(2)
    world.keys.add()
    world.discard(1)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [3, 4]
    assert used(world, 4) == set(order(4)[:2])


def test_absence_counts_only_the_rounds_that_sampled_a_member(start):
    turns = [number for number in range(1, 20) if "a" in order(number)[:2]]
    assert turns[2] - turns[0] > 2
    world = start(**SAMPLED | {"min_count": 1}, rounds=turns[2])
    world.sites["a"].stop()
    assert world.settle() is Reason.FINISHED
    (warning,) = world.status.standing.warnings
    assert "no update of a (absent)." in warning.message


def test_open_round_replaces_a_removed_member_that_its_quorum_needs(start):
    world = start(**SAMPLED, rounds=1)
    world.sites[order(1)[0]].stop()
    world.run_until(lambda: world.ledger.stored_uploads(1))
    world.edit(members=members(order(1)[1:]))
    assert world.settle() is Reason.FINISHED
    assert used(world, 1) == set(order(1)[1:3])


def expire(world, invited):
    """Let the access of all members lapse, and invite some of them again."""
    world.stop_sites()
    world.expire_access()
    assert world.settle() in (Reason.MEMBERS_EXPIRED, Reason.SUSPENDED)
    for name in invited:
        world.start_site(name)


@pytest.mark.parametrize("is_open", [False, True], ids=["before", "during"])
def test_expired_member_gets_a_stand_in(start, is_open):
    world = start(**SAMPLED, rounds=1, suspend=not is_open)
    world.stop_sites()
    world.scheduler.run(2)
    expire(world, invited=order(1)[1:])
    world.scheduler.run(40)
    world.edit(suspend=None)
    assert world.settle() is Reason.FINISHED
    assert world.samples.recorded[1][-1] == order(1)[:3]
    assert used(world, 1) == set(order(1)[1:3])


def test_round_that_waits_for_invitations_takes_members_outside_its_sample(start):
    world = start(**SAMPLED, rounds=1)
    world.reach(1)
    expire(world, invited=order(1)[3:])
    world.scheduler.run(40)
    assert world.settle() is Reason.FINISHED
    assert used(world, 1) == set(order(1)[3:])


@pytest.mark.parametrize("start", ["operator"], indirect=True)
def test_pods_that_were_marked_as_expired_get_their_turns_again(start):
    pods = [{"name": name, "secretName": name} for name in NAMES]
    world = start(**SAMPLED | {"members": pods}, rounds=4)
    world.reach(1)
    world.expire_access()
    world.reach(4)
    assert world.settle() is Reason.FINISHED
    assert len(world.samples.recorded[2][0]) > 2
    assert all(used(world, number) >= set(order(number)[:2]) for number in (1, 2, 3, 4))


def test_no_round_is_lost_while_half_of_the_members_are_offline(start):
    world = start(**SAMPLED | {"members": members("abcd")}, rounds=4, onRoundFailure="Skip")
    stop(world, "ab")
    assert world.settle() is Reason.FINISHED
    assert [used(world, number) for number in (1, 2, 3, 4)] == [{"c", "d"}] * 4


def test_added_members_get_a_whole_deadline_and_nobody_trains_twice(start):
    world = start(**SAMPLED, rounds=1, evaluation={})
    empty, _, *added = order(1)[:4]
    world.sites[empty].empty_rounds = {1}
    world.sites[empty].training_seconds = DEADLINE_SECONDS / 2
    for name in added:
        world.sites[name].training_seconds = DEADLINE_SECONDS * 0.6
    assert world.settle() is Reason.FINISHED
    assert used(world, 1) == set(order(1)[1:4])
    assert [world.sites[name].downloads for name in order(1)[:4]] == [[0, 1]] * 4


@pytest.mark.parametrize("event", ["crash", "rival"])
@pytest.mark.parametrize("writes", range(1, 5))
def test_widening_survives_an_event_after_each_write(start, event, writes):
    world = start(**SAMPLED, rounds=1, onRoundFailure="Skip")
    stop(world, order(1)[:1])
    world.run_until(lambda: world.ledger.stored_updates(1))
    after_request = world.store.after
    written = []

    def interrupt(operation, key):
        after_request(operation, key)
        if operation in WRITES and world.scheduler.process is world.runners[MAIN].process:
            written.append(key)
        if len(written) < writes:
            return
        world.store.after = after_request
        if event == "crash":
            world.scheduler.crash(world.runners[MAIN].process)
        else:
            world.start_runner(RIVAL)

    world.store.after = interrupt
    assert world.settle() is Reason.FINISHED
    assert written[0].endswith("/deadline.json")
    assert world.samples.recorded[1] == [order(1)[:2], order(1)[:4]]
    assert used(world, 1) == set(order(1)[1:4])


def test_paused_round_does_not_wait_for_its_reserve(start):
    world = start(**SAMPLED, rounds=2)
    world.reach(2)
    world.stop_sites()
    world.edit(suspend=True)
    assert world.settle() is Reason.SUSPENDED


def test_round_that_is_cut_off_does_not_wait_for_its_reserve(start):
    world = start(**SAMPLED, rounds=2)
    world.reach(2)
    world.stop_sites()
    world.edit(rounds=1)
    assert world.settle() is Reason.INVALID_SPEC
    world.discard(2)
    assert world.settle() is Reason.FINISHED


@pytest.mark.parametrize("sampling", [{"count": 3}, {"count": 2, "seed": 9}, None], ids=str)
def test_manual_retry_uses_the_current_sampling(start, sampling):
    first, *offline, last = order(1)
    assert last in order(1, seed=9)[:2]
    world = start(**SAMPLED, rounds=1)
    stop(world, offline)
    assert world.settle() is Reason.ROUND_FAILED
    assert world.samples.recorded[1] == [order(1)[:2], order(1)[:4]]
    retry_with(world, sampling=sampling)
    world.start_site(last)
    assert world.settle() is Reason.FINISHED
    assert used(world, 1) == {first, last}

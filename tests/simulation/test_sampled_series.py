"""Series in which two of five sites train. ``samples`` checks every draw and write URL."""

import json

from simulation.features import ADAM, members
from simulation.ledger import POINTER
from simulation.samples import draw_order

from gradsharding.documents.evaluation import record_key
from gradsharding.reason import Reason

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


def test_retry_adds_the_next_names(start):
    world = start(**SAMPLED, rounds=1, onRoundFailure="Retry", retries=1)
    world.sites[order(1)[0]].stop()
    assert world.settle() is Reason.FINISHED
    assert used(world, 1) == set(order(1)[1:4])


def test_removed_member_is_replaced_when_the_failed_round_runs_again(start):
    world = start(**SAMPLED, rounds=1)
    world.sites[order(1)[0]].stop()
    assert world.settle() is Reason.ROUND_FAILED
    world.edit(members=members(order(1)[1:]))
    if world.mode == "operator":  # ``edit`` has already restarted ``run``
        world.settle()
        world.retry_failed_round()
    assert world.settle() is Reason.FINISHED
    assert used(world, 1) == set(order(1)[1:3])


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
    (warning,) = world.status.summary.warnings
    assert "no update of a (absent)." in warning.message


def test_open_round_replaces_a_removed_member_that_its_quorum_needs(start):
    world = start(**SAMPLED, rounds=1)
    world.sites[order(1)[0]].stop()
    world.run_until(lambda: world.ledger.stored_uploads(1))
    world.edit(members=members(order(1)[1:]))
    assert world.settle() is Reason.FINISHED
    assert used(world, 1) == set(order(1)[1:3])

"""Features that once failed in combination. The invariants do most of the checking."""

import json
from math import inf

import pytest
from simulation.features import DEADLINE_SECONDS, MOMENTUM, members, series_spec
from simulation.ledger import EVALUATIONS, model_key
from simulation.world import MAIN, RIVAL, simulated

from gradsharding._coordinator.series.history_limits import HistoryLimits
from gradsharding.api.pointer import SeriesState
from gradsharding.errors.reason import Reason

KEEP_TWO = {"rounds": 2}


@pytest.mark.parametrize("rounds", [2, 3])
def test_stale_runner_does_not_publish_the_discarded_model(start, rounds):
    world = start(rounds=2)
    world.start_runner(RIVAL)
    world.reach(2)
    world.run_until(lambda: world.bucket.list_uploads(model_key(2)))
    world.runners[RIVAL].process.frozen_until = world.scheduler.now + 10
    world.reach(2, SeriesState.FINISHED)
    world.sites["b"].training_seconds = 11
    world.discard(2, rounds=rounds)
    assert world.settle() is Reason.FINISHED
    assert world.pointer.model.key == model_key(1 if rounds == 2 else 3)


def test_sites_rest_after_going_back_to_a_pruned_model(start):
    world = start(rounds=6, retention=KEEP_TWO)
    world.reach(4)
    world.discard(2)
    assert world.settle() is Reason.MODEL_MISSING
    assert world.pointer.state is SeriesState.AGGREGATING
    assert world.sites["a"].downloads == [0, 1, 2]


def test_finished_series_withdraws_its_discarded_final_model(start):
    world = start(retention=KEEP_TWO)
    world.settle()
    world.discard(2)
    assert world.settle() is Reason.MODEL_MISSING
    assert world.pointer.state is SeriesState.AGGREGATING
    world.start_sites()
    world.settle()
    assert world.sites["a"].final_model is None


def test_unavailable_platform_holds_the_round_and_its_updates(start):
    world = start(rounds=2, onRoundFailure="Skip")
    world.platform_returns = world.scheduler.now + 100
    world.scheduler.run(90)
    assert (world.status.number, world.status.reason) == (1, Reason.RUNTIME_UNAVAILABLE)
    assert world.settle() is Reason.FINISHED
    assert world.sites["a"].downloads == [0, 1, 2]


def test_best_after_going_back_is_a_model_that_exists(start):
    world = start(rounds=5, retention={"rounds": 3}, best={"metric": "loss", "mode": "Min"})
    world.losses[1:5] = [2, 9, 3, 1]
    world.settle()
    assert not world.ledger.has_model(1)
    world.discard(4, rounds=8)
    assert world.settle() is Reason.FINISHED
    assert world.status.standing.best.model == model_key(3)


def test_discard_applies_although_the_folders_are_gone(start):
    world = start(rounds=4)
    world.settle()
    world.delete_folder(2)
    world.delete_folder(3)
    world.discard(2, rounds=5)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 5]


def test_patience_outlasts_the_departure_of_a_large_site(start):
    world = start(
        rounds=5, members=members("ab"), best={"metric": "loss", "mode": "Min", "patience": 2}
    )
    world.sites["b"].weight = 1000
    world.reach(2)
    world.edit(members=members("a"))
    assert world.settle() is Reason.FINISHED
    assert world.pointer.round == 5


def test_outweighed_model_is_named_for_as_long_as_it_is_kept(start):
    world = start(rounds=4, retention=KEEP_TWO, best={"metric": "loss", "mode": "Min"})
    world.losses[1:4] = [1, 9, 8]
    world.sites["b"].stop()
    world.sites["b"].weight = 1000
    world.reach(3)
    world.start_site("b")
    assert world.settle() is Reason.FINISHED
    assert world.status.standing.best.model == model_key(3)
    assert world.ledger.has_model(1)
    (warning,) = world.status.standing.warnings
    assert warning.code == "PartialMetrics"
    assert model_key(1) in warning.message


def test_patience_does_not_stop_a_rising_accuracy(start):
    world = start(rounds=4, best={"metric": "accuracy", "mode": "Min", "patience": 2})
    assert world.settle() is Reason.FINISHED
    assert world.pointer.round == 4


def test_updates_of_a_skipped_round_rank_the_model_in_the_next_round(start):
    world = start(
        members=members("ab"),
        min_count=2,
        onRoundFailure="Skip",
        lateUpdates={"maxStaleness": 1},
        best={"metric": "loss", "mode": "Min"},
    )
    world.losses[1] = 1
    world.reach(1)
    world.run_until(lambda: world.ledger.stored_updates(1).keys() == {"a", "b"})
    world.sites["b"].training_seconds = 1.1 * DEADLINE_SECONDS
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 3]
    assert {one.round for one in world.ledger.participants(3)} == {2}
    assert world.status.standing.best.model == model_key(1)


def test_last_score_changes_the_offered_best_although_the_last_round_is_skipped(start):
    world = start(
        members=members("ab", "e"),
        min_count=2,
        onRoundFailure="Skip",
        evaluation={},
        best={"metric": "loss", "mode": "Min"},
    )
    world.sites["a"].empty_rounds = {3}
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2]
    assert world.pointer.best.key == model_key(2)


def test_stalled_replacement_of_a_state_vector_spares_that_of_a_rival(start):
    world = start(rounds=2, aggregation=MOMENTUM)
    vector = "1/state/momentum.safetensors"
    before_request = world.store.before

    def lose_upload(operation, key):
        before_request(operation, key)
        if (operation, key) == ("complete_upload", model_key(1)):
            world.store.before = stall_replacement
            (upload,) = world.bucket.list_uploads(key)
            world.bucket.abort_upload(key, upload)

    def stall_replacement(operation, key):
        if key == vector and operation in ("delete", "complete_upload"):
            world.store.before = before_request
            world.scheduler.disturb(60)
            world.start_runner(RIVAL)
            world.run_until(lambda: world.ledger.counted)
        before_request(operation, key)

    world.store.before = lose_upload
    assert world.settle() is Reason.FINISHED
    assert RIVAL in world.runners
    (state,) = world.ledger.manifests[1]["state"]
    assert world.bucket.stat(vector).etag == state["etag"]


def test_undone_edit_of_sampling_does_not_change_who_scores_a_model(start):
    sampling = {"count": 2}
    world = start(members=members("abcd"), sampling=sampling, evaluation={"deadlineSeconds": 8})
    world.stop_sites()
    world.reach(1)
    sample = set(world.pointer.sample)
    world.edit(sampling=None)
    world.scheduler.run(2)
    world.edit(sampling=sampling)
    world.run_until(lambda: 0 in world.ledger.frozen)
    assert set(world.ledger.records[0]["members"]) == sample


def test_round_that_fails_during_a_pause_is_closed(start):
    world = start()
    world.stop_sites()
    world.reach(1)
    world.edit(suspend=True)
    assert world.settle() is Reason.SUSPENDED
    assert world.pointer.state is SeriesState.AGGREGATING


def test_discarding_the_failed_round_during_a_pause_lets_sites_wait(start):
    world = start()
    world.stop_sites()
    assert world.settle() is Reason.ROUND_FAILED
    world.discard(1, suspend=True)
    assert world.settle() is Reason.SUSPENDED
    assert world.pointer.state is SeriesState.AGGREGATING


def test_round_beyond_a_lowered_limit_is_closed_while_it_aggregates(start):
    world = start()
    world.reach(2)
    world.platform_returns = world.scheduler.now + 20
    world.edit(rounds=1)
    world.scheduler.run(10)
    assert world.pointer.state is SeriesState.AGGREGATING
    assert world.settle() is Reason.INVALID_SPEC


def test_lowering_rounds_to_a_deleted_round_does_not_train_it_again(start):
    world = start(rounds=3)
    world.settle()
    world.delete_folder(1)
    world.delete_folder(2)
    world.edit(rounds=1)
    assert world.settle() is Reason.MODEL_MISSING
    assert world.pointer.model.key == model_key(3)
    world.edit(rounds=3)
    assert world.settle() is Reason.FINISHED


def test_lowering_rounds_applies_after_going_back(start):
    world = start()
    world.reach(3)
    world.discard(3)
    world.settle()
    world.edit(rounds=1)
    assert world.settle() is Reason.INVALID_SPEC
    world.discard(2)
    assert world.settle() is Reason.FINISHED
    assert world.pointer.model.key == model_key(1)


def test_discard_finishes_a_series_whose_rounds_were_lowered_too_far(start):
    """No round runs, so one step records the discard and finishes the series."""
    world = start(rounds=5)
    world.reach(3)
    world.edit(suspend=True)
    assert world.settle() is Reason.SUSPENDED
    world.edit(rounds=2, suspend=None)
    assert world.settle() is Reason.INVALID_SPEC
    world.discard(3)
    assert world.settle() is Reason.FINISHED
    assert (world.pointer.round, world.pointer.model.key) == (2, model_key(2))


def test_member_is_removed_despite_a_bad_discard_in_the_same_edit(start):
    world = start(rounds=9, members=members("ab"))
    world.reach(1)
    world.discard(8, members=members("a"))
    world.reach(3)
    assert world.sites["b"].is_removed


def test_setting_changed_from_1_to_true_applies_from_the_next_round(start):
    world = start(rounds=2, trainerSettings={"amp": 1})
    world.reach(1)
    world.edit(trainerSettings={"amp": True})
    world.settle()
    received = {(one.round, json.dumps(one.settings["amp"])) for one in world.ledger.trainings}
    assert received == {(1, "1"), (2, "true")}


def test_updates_from_before_a_skipped_round_succeeded_are_not_used(start):
    world = start(rounds=2, min_count=2, onRoundFailure="Skip", history=0)
    world.sites["b"].stop()
    assert world.settle() is Reason.ROUND_FAILED
    world.edit(onRoundFailure="Stop")
    world.start_sites()
    assert world.settle() is Reason.OUTPUT_EXISTS
    assert world.ledger.counted == [1]
    world.bucket.delete(["2/updates/a.safetensors"])
    world.reach(2)
    assert world.settle() is Reason.FINISHED


def test_operator_finishes_after_a_rival_has_ended_a_longer_series():
    with simulated("operator", series_spec(rounds=3, history=0)) as world:
        world.reach(2)
        main = world.runners[MAIN].process
        main.frozen_until = inf
        world.start_runner(RIVAL)
        world.settle()
        world.stop_runner(RIVAL)
        world.discard(3, rounds=2)
        main.frozen_until = 0.0
        assert world.settle() is Reason.FINISHED
        assert world.pointer.model.key == model_key(2)


def test_former_best_from_a_summary_is_pruned_after_its_test_set_has_doubled():
    spec = series_spec(
        rounds=6,
        members=members("ab", "e"),
        evaluation={},
        best={"metric": "loss", "mode": "Min"},
        retention={"rounds": 5},
    )
    with simulated("run", spec, limits=HistoryLimits(min_rounds=1)) as world:
        world.sites["e"].test_growth = 1.5
        world.losses[1:6] = [2, 1, 9, 9, 9]
        world.reach(4)
        world.start_runner()
        assert world.settle() is Reason.FINISHED
        assert world.status.standing.best.model == model_key(2)
        assert not world.ledger.has_model(1)


@pytest.mark.parametrize("removed", ["best", "evaluation"])
def test_unscored_models_are_pruned_once_evaluations_no_longer_rank(start, removed):
    world = start(
        rounds=6,
        members=members("a", "e"),
        evaluation={"deadlineSeconds": 30},
        best={"metric": "loss", "mode": "Min"},
        retention=KEEP_TWO,
    )
    world.limits = HistoryLimits(min_rounds=2)
    world.start_runner()
    world.run_until(lambda: f"{EVALUATIONS}1/e.json" in world.ledger.objects)
    world.sites["e"].stop()
    assert world.settle() is Reason.FINISHED
    assert list(filter(world.ledger.has_model, range(1, 7))) == [1, 3, 4, 5, 6]
    world.edit(members=members("a"), **{removed: None})
    assert world.settle() is Reason.FINISHED
    assert list(filter(world.ledger.has_model, range(1, 7))) == [1, 5, 6]


def test_best_model_is_named_during_a_backlog_of_deletions():
    """The invariants check each step. Seeds are too short to leave such a backlog."""
    spec = series_spec(rounds=6, best={"metric": "loss", "mode": "Min"})
    with simulated("run", spec, limits=HistoryLimits(prune_batch=1)) as world:
        world.losses[1:6] = [2, 1, 9, 9, 9]
        world.reach(6)
        world.edit(retention=KEEP_TWO)
        assert world.settle() is Reason.FINISHED
        assert world.status.standing.best.model == model_key(2)
        assert not world.ledger.has_model(3)


def test_late_start_of_a_pruned_round_keeps_its_manifest():
    with simulated("run", series_spec(rounds=4, retention={"rounds": 2})) as world:
        world.reach(1)
        main = world.runners[MAIN].process
        main.frozen_until = inf
        world.start_runner(RIVAL)
        world.settle()
        main.frozen_until = 0.0
        world.scheduler.run(30)
        assert world.bucket.stat(model_key(1) + ".manifest.json")


@pytest.mark.parametrize("slow_key", ["1/updates/a.safetensors", f"{EVALUATIONS}0/a.json"])
def test_upload_that_outlasts_a_key_change_does_not_hide_the_lockout(start, slow_key):
    world = start(members=members("ab"), evaluation={"deadlineSeconds": 8})
    before_request = world.store.before

    def change_keys_during_upload(operation, key):
        before_request(operation, key)
        if (operation, key) == ("http PUT", slow_key):  # the store has accepted the signature
            world.store.before = before_request
            world.keys.replace_secret(0)
            world.start_runner()
            world.scheduler.run(3)

    world.store.before = change_keys_during_upload
    assert world.settle() is Reason.MEMBERS_EXPIRED
    assert slow_key in world.ledger.objects
    assert world.status.expired == ("a", "b")

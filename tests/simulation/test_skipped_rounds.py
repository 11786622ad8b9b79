"""A skipped round runs again only if no later round depends on its absence."""

import pytest
from simulation.features import DEADLINE_SECONDS, MOMENTUM, members
from simulation.ledger import POINTER

from gradsharding._tools.reports.reader import execute_report
from gradsharding._tools.session.round_choice import current_round
from gradsharding._tools.session.runtime import Runtime
from gradsharding.errors.reason import Reason, WarningCode


def is_training(world, number):
    return {one.site for one in world.ledger.trainings if one.round == number} == {"a", "b"}


def skip_round_2_and_train_round_3(world, seconds):
    world.reach(2)
    world.stop_sites()
    world.reach(3)
    for site in world.sites.values():
        site.training_seconds = seconds
    world.start_sites()
    world.run_until(lambda: is_training(world, 3))


def report_of(world):
    runtime = Runtime(open_buckets=lambda *_: (world.bucket, world.bucket))
    return execute_report(world.series, runtime)


def bases_of(world, number):
    return {training.base for training in world.ledger.participants(number)}


@pytest.mark.parametrize("aggregation", [None, MOMENTUM], ids=["FedAvg", "FedAvgM"])
@pytest.mark.parametrize("restart", ["none", "with pointer", "without pointer"])
def test_round_stays_skipped_while_a_later_one_is_open(start, aggregation, restart):
    world = start(onRoundFailure="Skip", aggregation=aggregation, history=0)
    skip_round_2_and_train_round_3(world, DEADLINE_SECONDS / 2)
    world.edit(onRoundFailure="Stop")
    if restart == "without pointer":
        del world.ledger.objects[POINTER]
    if restart != "none":
        world.start_runner()
    world.run_until(lambda: world.status and world.status.standing)
    shown = world.status
    assert current_round(world.series, world.bucket, 1) == 3
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 3]
    assert bases_of(world, 3) == {1}
    assert (world.status.progress.succeeded, world.status.progress.skipped) == (2, (2,))
    assert WarningCode.ROUND_NOT_REPEATED in [one.code for one in shown.standing.warnings]


def test_new_policy_applies_to_the_open_round(start):
    world = start(onRoundFailure="Skip", rounds=4)
    skip_round_2_and_train_round_3(world, DEADLINE_SECONDS / 2)
    world.stop_sites()
    world.edit(onRoundFailure="Retry", retries=1)
    assert world.settle() is Reason.ROUND_FAILED
    assert (world.status.number, world.status.tries) == (3, 2)


def test_round_stays_skipped_after_its_failure_is_deleted(start):
    """A stale runner of an earlier release deletes it, to run the round again."""
    world = start(onRoundFailure="Skip", history=0)
    skip_round_2_and_train_round_3(world, DEADLINE_SECONDS / 2)
    for key in [key for key in world.ledger.objects if key.endswith("/outcome.json")]:
        del world.ledger.objects[key]
    world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 3]


@pytest.mark.parametrize("fields", [{}, {"members": members("ab")}], ids=["keys", "invited"])
def test_slow_site_trains_again_when_its_round_reopens_on_another_model(start, fields):
    world = start(onRoundFailure="Skip", rounds=2, aggregation=MOMENTUM, history=0, **fields)
    world.stop_sites()
    world.reach(2)
    slow = world.sites["b"]
    slow.training_seconds = 2.5 * DEADLINE_SECONDS
    world.start_site("b")
    world.run_until(lambda: world.pointer.has_ended)
    slow.training_seconds = 1.0
    world.edit(onRoundFailure="Stop")
    world.start_site("a")
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 2]
    assert [one.base for one in world.ledger.trainings if one.site == "b"] == [0, 1]
    assert {(one.site, one.base) for one in world.ledger.participants(2)} == {("a", 1), ("b", 1)}


@pytest.mark.parametrize("history", [0, 3])
def test_stopped_series_resumes_at_its_failed_round(start, history):
    """The round may have failed only because its sites are slow, and they are still training."""
    world = start(onRoundFailure="Skip", history=history)
    skip_round_2_and_train_round_3(world, 4 * DEADLINE_SECONDS)
    world.edit(onRoundFailure="Stop")
    world.run_until(lambda: world.is_at_rest)
    world.start_runner()
    world.run_until(lambda: world.status)
    assert world.status.number == 3


def test_report_follows_the_failed_round_through_its_retry(start):
    def states():
        return [summary.state for summary in report_of(world).rounds]

    world = start(onRoundFailure="Skip")
    skip_round_2_and_train_round_3(world, 4 * DEADLINE_SECONDS)
    world.edit(onRoundFailure="Stop")
    world.run_until(lambda: world.is_at_rest)
    assert states() == ["Succeeded", "Skipped", "Failed"]
    world.retry_failed_round()
    world.reach(3)
    assert states() == ["Succeeded", "Skipped", "Open"]


def test_report_names_a_successful_round_that_the_model_lacks(start):
    world = start(onRoundFailure="Skip", history=0)
    skip_round_2_and_train_round_3(world, 1.0)
    world.settle()
    assert report_of(world).warnings == ()
    # Only an earlier release would repeat round 2 while it can see that round 3 has started.
    record_key = "3/model.safetensors.series.json"
    record = world.ledger.objects.pop(record_key)
    world.edit(onRoundFailure="Stop", rounds=2)
    world.reach(2)
    world.ledger.objects[record_key] = record
    world.start_sites()
    world.run_until(lambda: 2 in world.ledger.counted)
    assert report_of(world).warnings == ()
    world.edit(rounds=3)
    (warning,) = report_of(world).warnings
    assert "(2)" in warning


def test_update_from_before_a_repeated_round_does_not_count_late(start):
    late = {"maxStaleness": 1, "exponent": 1}
    world = start(
        onRoundFailure="Skip", rounds=2, members=members("ab"), lateUpdates=late, history=0
    )
    world.stop_sites()
    world.reach(2)
    slow = world.sites["b"]
    slow.training_seconds = 3.5 * DEADLINE_SECONDS
    world.start_site("b")
    world.run_until(lambda: world.pointer.has_ended)
    slow.training_seconds = 1.0
    world.edit(onRoundFailure="Stop", rounds=3)
    world.start_site("a")
    assert world.settle() is Reason.FINISHED
    assert [one.base for one in world.ledger.trainings if one.site == "b"] == [0, 2]
    assert {(one.site, one.base) for one in world.ledger.participants(3)} == {("a", 2), ("b", 2)}

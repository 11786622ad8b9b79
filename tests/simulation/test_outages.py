"""An outage costs time, never a round. The real loops run here, and ``lost_rounds`` checks them."""

import pytest
from simulation.features import LONG_DEADLINE_SECONDS, MOMENTUM, secure
from simulation.outages import EVERYONE, FUNCTIONS, SITES, Fault
from simulation.scheduler import Violation
from simulation.world import MAIN, RIVAL

from gradsharding.errors.reason import Reason

OUTAGE_SECONDS = 1.7 * LONG_DEADLINE_SECONDS
SECURE = secure("abc") | {"min_count": 3}
WITHOUT_WAITING = {"onSilentMembers": "Fail"}
"""A series of an earlier release, which only the runner's knowledge of an outage can save."""

only_run = pytest.mark.parametrize("start_real", ["run"], indirect=True)


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


def assert_nothing_is_lost(world):
    assert world.settle() is Reason.FINISHED
    assert len(world.ledger.counted) == world.spec["rounds"]
    assert len(world.ledger.trainings) == len(world.sites) * world.spec["rounds"]
    assert not world.scheduler.counts["run exits"]


def await_training(world, number):
    def is_training():
        names = {training.site for training in world.ledger.trainings if training.round == number}
        return names == world.sites.keys()

    for site in world.sites.values():
        site.training_seconds = max(site.training_seconds, 10)
    world.run_until(is_training)


def await_phase_end(world, phase):
    world.run_until(lambda: f"1/updates/.secure/{phase}.json" in world.ledger.objects)


@pytest.mark.parametrize(
    ("fault", "fields"), [(Fault.DOWN, {}), soak(Fault.READ_ONLY, {}), (Fault.FULL, SECURE)]
)
def test_round_waits_for_a_store_that_only_its_functions_cannot_use(start_real, fault, fields):
    world = start_real(rounds=1, **fields)
    world.outages.begin(fault, OUTAGE_SECONDS, [FUNCTIONS])
    assert_nothing_is_lost(world)


@pytest.mark.parametrize(
    ("fault", "party"), [soak(Fault.DOWN, SITES), (Fault.HANG, "b"), (Fault.FULL, SITES)]
)
def test_round_waits_for_sites_that_are_cut_off(start_real, fault, party):
    world = start_real(rounds=1)
    await_training(world, 1)
    world.outages.begin(fault, 2.2 * LONG_DEADLINE_SECONDS, [party])
    assert_nothing_is_lost(world)


@pytest.mark.parametrize(
    "fault", [Fault.DOWN, Fault.HANG, Fault.NEARLY_FULL, soak(Fault.FULL), soak(Fault.READ_ONLY)]
)
def test_outage_of_the_store_extends_the_deadline(start_real, fault):
    seconds = 220 if fault is Fault.DOWN else 60  # longer than a round's own retries
    world = start_real(rounds=1, deadline_seconds=seconds + 30, **WITHOUT_WAITING)
    await_training(world, 1)
    world.outages.begin(fault, seconds, EVERYONE)
    world.outages.begin(Fault.HANG, seconds + 60, ["b"])
    assert_nothing_is_lost(world)


@pytest.mark.parametrize("event", ["jump_clock", "sleep_runner"])
def test_deadline_that_the_clock_jumps_over_is_renewed(start_real, event):
    world = start_real(rounds=1, **WITHOUT_WAITING)
    await_training(world, 1)
    if event == "sleep_runner":  # its sites run on the same laptop
        world.outages.begin(Fault.HANG, OUTAGE_SECONDS, [SITES])
    getattr(world, event)(OUTAGE_SECONDS)
    world.outages.begin(Fault.HANG, world.outages.seconds_left + 20, ["b"])
    assert_nothing_is_lost(world)


def test_secure_round_waits_for_the_keys_of_a_silent_site(start_real):
    world = start_real(rounds=1, **SECURE)
    world.outages.begin(Fault.DOWN, OUTAGE_SECONDS, ["c"])
    assert_nothing_is_lost(world)


def test_secure_round_is_unmasked_without_a_dropout(start_real):
    world = start_real(rounds=1, min_count=3, aggregation=MOMENTUM, **secure("abcd"))
    await_training(world, 1)
    await_phase_end(world, "shares")
    world.sites["d"].stop()
    assert world.settle() is Reason.FINISHED
    assert sorted(training.site for training in world.ledger.participants(1)) == ["a", "b", "c"]


@pytest.mark.soak
def test_secure_round_is_lost_if_too_many_drop_out_after_the_key_exchange(start_real):
    world = start_real(rounds=2, **SECURE)
    await_training(world, 1)
    await_phase_end(world, "shares")
    world.outages.begin(Fault.DOWN, OUTAGE_SECONDS, ["c"])
    assert world.settle() is Reason.FINISHED
    assert (world.lost_rounds.excused, world.ledger.counted) == ({1}, [2])


def test_dropout_notice_that_an_outage_has_lost_is_sent_again(start_real):
    world = start_real(rounds=2, min_count=3, **secure("abc"))
    world.outages.begin(Fault.FULL, 60, ["c"])  # the store takes none of its messages
    world.sites["c"].empty_rounds = {1}
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [2]


@only_run
def test_invariant_notices_a_lost_round(start_real):
    world = start_real(rounds=1)
    world.edit(**WITHOUT_WAITING)
    world.outages.begin(Fault.DOWN, OUTAGE_SECONDS, ["a"])
    with pytest.raises(Violation, match="costs round 1"):
        world.settle()


def skip_round_2(world):
    world.reach(2)
    world.stop_sites()
    world.reach(3)
    world.start_sites()


@pytest.mark.parametrize(("aggregation", "restarts"), [(MOMENTUM, True), (None, False)])
def test_end_of_skipping_changes_no_model_under_training_sites(start_real, aggregation, restarts):
    world = start_real(aggregation=aggregation, min_count=1, **WITHOUT_WAITING)
    skip_round_2(world)
    world.sites["a"].training_seconds = 1.3 * LONG_DEADLINE_SECONDS
    await_training(world, 3)
    world.edit(onRoundFailure="Stop")
    if restarts:
        world.start_runner()
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 3]


@only_run
def test_run_that_was_cut_off_does_not_revive_a_skipped_round(start_real):
    world = start_real(aggregation=MOMENTUM, **WITHOUT_WAITING)
    world.reach(2)
    world.stop_sites()
    world.scheduler.run(1)
    world.outages.begin(Fault.DOWN, 220, [MAIN])
    world.start_runner(RIVAL)
    skip_round_2(world)
    world.scheduler.run(world.outages.seconds_left + 35)
    assert any(
        key.startswith("2/") and key.endswith("outcome.json") for key in world.ledger.objects
    )
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1, 3]

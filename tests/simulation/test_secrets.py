"""Series whose sites get their invitations from the operator, as pods that mount a Secret do."""

import pytest
from simulation.features import series_spec
from simulation.world import RIVAL, simulated
from support.invitation_secrets import with_secrets

from gradsharding.errors.reason import Reason

only_operator = pytest.mark.parametrize("start", ["operator"], indirect=True)


def test_only_run_warns_that_it_ignores_secret_names(start):
    world = start(members=with_secrets("ab"), rounds=1, min_count=2)
    assert world.settle() is Reason.FINISHED
    codes = [warning.code for warning in world.status.standing.warnings]
    assert codes == (["SecretNameIgnored"] if world.mode == "run" else [])


@only_operator
def test_pods_rejoin_after_the_operator_was_down_for_too_long(start):
    world = start(members=with_secrets("ab"), min_count=2, onRoundFailure="Skip")
    world.reach(1)
    world.edit(suspend=True)
    assert world.settle() is Reason.SUSPENDED
    world.expire_access()
    world.edit(suspend=False)
    world.run_until(lambda: world.status and world.status.reason is Reason.MEMBERS_EXPIRED)
    assert "Secret" in world.status.message
    world.reach(3)
    assert world.settle() is Reason.FINISHED
    assert (world.status.progress.succeeded, world.status.expired) == (3, ())


@only_operator
def test_first_upload_after_a_key_change_shows_that_a_pod_has_rejoined(start):
    world = start(members=with_secrets("ab"), min_count=2)
    world.reach(1)
    world.keys.replace_secret(0)
    world.run_until(lambda: world.ledger.expired)
    world.reach(2)
    assert world.ledger.expired == ()


@only_operator
def test_pod_learns_of_its_removal_and_can_be_added_again(start):
    world = start(members=with_secrets("ab"), rounds=1)
    assert world.settle() is Reason.FINISHED
    world.edit(members=with_secrets("a"), rounds=2)
    assert world.settle() is Reason.FINISHED
    assert world.sites["b"].is_removed
    world.edit(members=with_secrets("ab"), rounds=3)
    assert world.settle() is Reason.FINISHED
    assert world.sites["b"].final_model == 3


@pytest.mark.parametrize("seed", range(6))
def test_two_crashing_operators_deliver_one_invitation_per_member(seed):
    spec = series_spec(members=with_secrets("ab"), rounds=1, suspend=True)
    with simulated("operator", spec, seed) as world:
        world.start_runner(RIVAL)
        world.scheduler.fault_rate = 0.05
        world.scheduler.run(60)
        world.scheduler.fault_rate = 0.0
        world.scheduler.run(60)
        world.edit(suspend=False)
        assert world.settle() is Reason.FINISHED
        assert world.scheduler.counts["new invitation in a Secret"] == 2

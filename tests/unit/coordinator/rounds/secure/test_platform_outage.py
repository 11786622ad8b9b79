"""Sites enter a secure round only once, so it has to outlast an unusable platform."""

import pytest
from support.secure_kit import make_roster
from support.secure_rounds import DEADLINE, Coordinator, Sites, secure_spec

from gradsharding._coordinator.rounds.state.step import Calls, GivenUp, Intent
from gradsharding._shared.secure.phases import Phase
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason


@pytest.mark.parametrize("is_recreated", [False, True])
def test_held_round_finishes_without_its_sites(bucket, is_recreated):
    roster = make_roster("abcd")
    spec = secure_spec(roster)
    sites = Sites(bucket, roster)
    coordinator = Coordinator(bucket, spec, awaits_platform=True)
    coordinator.run(sites, until=Phase.REVEAL)
    sites.act()
    steps = (coordinator.round.reconcile(Calls()) for _ in range(10))
    planned = next(step for step in steps if step.missing)
    parts = planned.missing[0]
    failure = RoundFailed(Reason.RUNTIME_UNAVAILABLE, "no Knative")
    given_up = GivenUp((parts[0].number, parts[-1].number), failure)
    calls = Calls(planned.digest, given_up={0: given_up})

    held = coordinator.round.reconcile(calls)
    assert held.blocker == (Reason.RUNTIME_UNAVAILABLE, "no Knative")
    assert held.delay > 0
    assert not held.reset_retries
    coordinator.clock.now += 10 * DEADLINE
    assert coordinator.round.reconcile(calls).reset_retries

    if is_recreated:
        coordinator.poll(Intent.DELETE)
        coordinator = Coordinator(bucket, spec, coordinator.clock, uid="uid-2")
    assert coordinator.poll().finished.succeeded
    sites.assert_mean_of("abcd")

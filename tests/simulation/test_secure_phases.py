"""Every fault of the whole store in every short phase of a secure round, which seeds rarely hit."""

import pytest
from simulation.features import LONG_DEADLINE_SECONDS, secure
from simulation.outages import EVERYONE, Fault

from gradsharding.errors.reason import Reason


@pytest.mark.soak
@pytest.mark.parametrize("fault", Fault)
@pytest.mark.parametrize("phase", ["keys", "shares", "update", "confirm"])
def test_secure_round_outlasts_an_outage_of_the_store_after_any_phase(start_real, phase, fault):
    world = start_real(rounds=1, min_count=3, **secure("abc"))
    world.run_until(lambda: f"1/updates/.secure/{phase}.json" in world.ledger.objects)
    world.outages.begin(fault, 3 * LONG_DEADLINE_SECONDS, EVERYONE)
    assert world.settle() is Reason.FINISHED
    assert world.ledger.counted == [1]

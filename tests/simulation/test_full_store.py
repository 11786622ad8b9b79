"""Retention that is turned on while the store is full. The invariants check each deletion."""

import pytest
from simulation.outages import Fault

from gradsharding.errors.reason import Reason


@pytest.mark.parametrize("kind", ["updates", "rounds"])
def test_retention_deletes_while_nothing_can_be_written(start_real, kind):
    world = start_real(rounds=5, best={"metric": "loss", "mode": "Min"})
    world.run_until(lambda: world.ledger.stored_updates(4))
    world.outages.begin(Fault.FULL, 600)
    world.scheduler.run(200)
    world.edit(retention={kind: 2})
    world.scheduler.run(200)
    assert "1/updates/a.safetensors" not in world.ledger.objects
    assert world.settle() is Reason.FINISHED

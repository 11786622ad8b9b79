"""Rounds whose updates and output are in different buckets."""

import pytest
from support.memory_store import MemoryStore
from support.round_kit import PREFIX, spec, tensors, upload

from gradsharding._coordinator.execution.dispatcher import Calls
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.state.step import RoundPhase


@pytest.mark.parametrize("metadata", [0, 120])
def test_resumed_round_discovers_region_of_updates_bucket(metadata):
    """Any response reveals the region, even one with too many metadata headers."""
    asked = []
    with MemoryStore(min_part=4096, before=lambda *what: asked.append(what)) as store:
        updates, output = store.bucket("updates"), store.bucket("federation")
        for i in range(2):
            upload(updates, f"{i}.safetensors", tensors(i))

        def begun_anew():
            wanted, tuning = spec(updates_bucket="updates"), Tuning(min_part=4096)
            return Round(
                wanted, "uid", updates, output, RoundOptions(started=0.0, wait=False, tuning=tuning)
            )

        first = begun_anew()
        while first.reconcile(Calls()).phase is not RoundPhase.REDUCING:
            pass
        key = f"{PREFIX}0.safetensors"
        updates.put(key, updates.get(key), {f"m{number}": "1" for number in range(metadata)})
        asked.clear()
        second = begun_anew()
        steps = [second.reconcile(Calls()) for _ in range(3)]
    assert steps[-1].phase is RoundPhase.REDUCING
    assert [what for what in asked if what[1].startswith(PREFIX)] == [
        ("stat", f"{PREFIX}0.safetensors")
    ]

"""Compare an undisturbed reducer's speed with and without the watchdog, directly at the store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from harness.backend import BUCKET
from harness.reducer_runs import MIB, ReducerRunner

from gradsharding.planning.sizing.memory import Sizing

if TYPE_CHECKING:
    from suites.tails.cases import Setting
    from suites.tails.setup import Setup

_SIZINGS = {
    "Ranged": Sizing(16 * MIB, 4 * MIB, prefetch=4),
    "Streamed": Sizing(16 * MIB, 1 * MIB, prefetch=2, is_streamed=True),
}


def measure(setup: Setup, setting: Setting) -> dict[str, Any]:
    """Return each pair's ratios, with ÷ without, for each way of reading."""
    runner = ReducerRunner({}, setup.store.bucket(BUCKET))
    update = runner.upload("throughput", setting.throughput_mib * MIB)
    updates = [update] * setting.throughput_clients
    results = {}
    for name, sizing in _SIZINGS.items():
        ratios = results[name] = {"rate": [], "cpu": []}
        runner.reduce(updates, sizing)  # fills the store's caches
        for pair in range(setting.throughput_pairs):
            order = (True, False) if pair % 2 else (False, True)
            ran = {arm: runner.reduce(updates, sizing, setup.pythons[arm]) for arm in order}
            ratios["rate"].append(ran[True].rate / ran[False].rate)
            ratios["cpu"].append(ran[True].cpu_per_gb / ran[False].cpu_per_gb)
    return results

"""Random simulations. ``python -m simulation SEED --trace`` shows what a seed does."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from simulation.features import MOMENTUM
from simulation.oracle import wrong_models
from simulation.seeds import run_seed
from simulation.unattended import run_outage_seed
from support.address_check import guarded_path


def seeds(count, with_soak):
    more = [pytest.param(seed, marks=pytest.mark.soak) for seed in range(count, with_soak)]
    return [*range(count), *more]


@pytest.mark.parametrize("seed", seeds(30, with_soak=60))
def test_invariants_hold(seed):
    assert run_seed(seed).failure is None


@pytest.mark.parametrize("seed", seeds(5, with_soak=40))
def test_outages_cost_no_round(seed):
    assert run_outage_seed(seed).failure is None


@pytest.mark.parametrize(
    ("run", "count", "flags"),
    [(run_seed, 4, []), pytest.param(run_outage_seed, 8, ["--outages"], marks=pytest.mark.soak)],
)
def test_seeds_replay_exactly_in_another_process(run, count, flags):
    command = [sys.executable, "-m", "simulation", "0", str(count), "--trace", *flags]
    environment = os.environ | {
        "PYTHONPATH": guarded_path(Path(__file__).parents[1]),
        "PYTHONHASHSEED": "1",
    }
    replay = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    trace = [line for seed in range(count) for line in run(seed).trace]
    assert replay.stdout.splitlines()[: len(trace)] == trace


def test_oracle_notices_one_wrong_value(start):
    world = start(rounds=2, aggregation=MOMENTUM)
    world.settle()
    model = world.ledger.models[2]
    model["bias"] = model["bias"].copy()
    model["bias"][3] += 0.001
    assert len(list(wrong_models(world.ledger))) == 1


def test_oracle_notices_an_int1_step_of_the_wrong_length(start):
    world = start(rounds=1, compression="Int1")
    world.settle()
    models = world.ledger.models
    step = models[1]["weight"] - models[0]["weight"]
    models[1]["weight"] = models[0]["weight"] + 0.7 * step
    assert len(list(wrong_models(world.ledger))) == 1

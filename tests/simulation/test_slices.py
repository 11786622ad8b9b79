"""A kill, a cancellation or a new revision at any point of a sliced round leaves no wrong byte."""

import json
from contextlib import contextmanager
from itertools import product

import pytest
from simulation.features import unattended_spec
from simulation.functions import NO_PAUSES
from simulation.ledger import model_key
from simulation.world import RUNNERS, simulated
from support.sliced_rounds import ON_LAMBDA, is_slice
from support.sweeps import crossed

from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding.errors.reason import Reason
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.reduce import reduce

SLICES = 3
MOMENTS = range(10)
"""In quarters of a second from the first slice's start. The last ones are after the commit."""


def kill(world):
    world.start_runner()


def cancel(world):
    world.edit(suspend=True)
    world.scheduler.run(2)
    world.edit(suspend=None)


def revise(world):
    """Drop the upload, as a lifecycle rule might. The round then needs a new revision."""
    for upload in world.bucket.list_uploads(model_key(1)):
        world.bucket.abort_upload(model_key(1), upload)


@contextmanager
def sliced_series(runner):
    spec = unattended_spec(rounds=1)
    spec["template"]["function"] = ON_LAMBDA | {"memoryMiB": 128, "maxConcurrency": 2}
    with simulated(runner, spec, has_real_loops=True) as world:
        world.tuning = Tuning(slices=SLICES)
        yield world


@pytest.mark.parametrize("runner", RUNNERS)
def test_undisturbed_round_is_sliced_and_leaves_nothing(runner):
    with sliced_series(runner) as world:
        assert world.settle() is Reason.FINISHED
        manifest = json.loads(world.ledger.objects[f"{model_key(1)}.manifest.json"].body)
        assert manifest["slices"] == len(world.invoked) - 1 == SLICES
        assert not [key for key in world.ledger.objects if "/slices/" in key]


# A suspended `run` exits, so the unit tests cancel that one.
@crossed(scenario=[*product(RUNNERS, [kill, revise]), ("operator", cancel)], moment=MOMENTS)
def test_disturbed_round_matches_the_oracle(scenario, moment):
    runner, disturb = scenario
    with sliced_series(runner) as world:
        world.run_until(lambda: world.invoked)
        world.scheduler.run(moment / 4)
        earlier = list(filter(is_slice, world.invoked))
        assert earlier
        disturb(world)
        # Lambda stops no function, so each earlier slice may write while the round goes on.
        for task in earlier:
            world.scheduler.run(0.75)
            reduce(task, AllowedOrigins((world.store.origin,)), retry_policy=NO_PAUSES)
        assert world.settle() is Reason.FINISHED
        assert world.ledger.counted == [1]

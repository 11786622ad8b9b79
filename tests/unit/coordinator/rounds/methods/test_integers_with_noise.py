"""Integers take no noise, so a round with noise publishes none of the sites'."""

from dataclasses import replace

import numpy as np
import pytest
from support.role_models import BASE, NOISE, SECRET, aggregate, changes, model
from support.round_kit import OUTPUT, SMALL, make_round, output_tensors, run, spec, upload

from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._coordinator.rounds.reading.base_model import read_base_inputs
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._tools.verification.verify import verify

START = {"classes": np.array([5, 0]), "seen": np.array([True, False])}


def fill(bucket, deltas=False):
    upload(bucket, BASE, model(0) | START, prefix="")
    for seed in range(1, 8):
        own = {"classes": np.array([5, 21 if seed > 3 else 0]), "seen": np.array([True, True])}
        upload(bucket, f"{seed}.safetensors", model(seed, deltas) | own)


def verifies(bucket):
    return verify(bucket, bucket, OUTPUT, noise_secret=SECRET).difference is None


@pytest.mark.parametrize(("method", "deltas"), [("FedAvg", False), ("FedAdam", True)])
def test_integers_keep_the_models_values(bucket, platform, method, deltas):
    fill(bucket, deltas)
    aggregate(bucket, platform, **changes(method, deltas, **NOISE))
    output = output_tensors(bucket)
    assert (output["classes"].tolist(), output["seen"].tolist()) == ([5, 0], [True, False])
    assert verifies(bucket)


def test_mean_of_deltas_omits_integers_but_not_quantized_weights(bucket, platform):
    fill(bucket, deltas=True)
    aggregate(bucket, platform, **changes(deltas=True, **NOISE))
    assert output_tensors(bucket).keys() == model(0).keys() - {"bn.num_batches_tracked"}
    assert verifies(bucket)


def test_integers_are_averaged_without_noise(bucket, platform):
    fill(bucket)
    aggregate(bucket, platform, **changes(weighting="Uniform"))
    assert output_tensors(bucket)["classes"].tolist() == [5, 12]


def test_plan_of_an_earlier_release_resumes_and_verifies(bucket, platform):
    fill(bucket)
    round_spec = spec(**changes(**NOISE))
    base = read_base_inputs(bucket, round_spec, None)
    collected = Collector.of(bucket, round_spec).collect(base.layout)
    plan = propose(round_spec, "uid-1", collected, SMALL, base.plan)
    earlier = replace(plan, freezes_integers=False).to_json()
    assert b"freezes_integers" not in earlier
    assert Plan.from_json(earlier).to_json() == earlier
    bucket.put(Keys(OUTPUT, "uid-1").plan(1), earlier)

    resumed = make_round(bucket, spec=round_spec, tuning=SMALL, wait=False)
    assert run(resumed, platform, noise_secret=SECRET).succeeded
    assert output_tensors(bucket)["classes"].tolist() == [5, 12]
    assert verifies(bucket)

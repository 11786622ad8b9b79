"""Each example method keeps its promise in a real round. A reference could share its mistake."""

import itertools
import json

import numpy as np
import pytest
from support.custom_rounds import BASE, EXAMPLES, custom_spec
from support.encoded_updates import DELTAS, encoded_update
from support.inline_platform import InlinePlatform
from support.round_kit import PREFIX, Clock, make_round, output_tensors, run

from gradsharding._tools.custom_methods.method_file import declare
from gradsharding_reducer.custom.declaration import FILE_VARIABLE


@pytest.fixture
def step_of(bucket, monkeypatch):
    """Run a round from a model of zeros, and return its output."""
    numbers = itertools.count()

    def step_of(name, deltas, examples=None, metrics=None, **parameters):
        path = EXAMPLES / f"{name}.py"
        monkeypatch.setenv(FILE_VARIABLE, str(path))
        rows = np.array(deltas, "f4").reshape(len(deltas), -1)
        bucket.put(BASE, encoded_update({"w": np.zeros_like(rows[0])}, metadata={}))
        for site, row in enumerate(rows):
            metadata = DELTAS | {"num_examples": str(examples[site] if examples else 1)}
            if metrics:
                metadata["gradsharding.metrics"] = json.dumps(metrics[site])
            bucket.put(f"{PREFIX}{site}.safetensors", encoded_update({"w": row}, metadata=metadata))
        key = f"step-{next(numbers)}.safetensors"
        spec = custom_spec(declare(path, parameters).function, output_key=key, updates_minCount=1)
        round_ = make_round(bucket, spec.digest()[:16], Clock(step=1.0), wait=False, spec=spec)
        ended = run(round_, InlinePlatform(bucket.origin))
        assert ended.succeeded, ended.message
        return output_tensors(bucket, key)["w"]

    return step_of


@pytest.mark.parametrize("fault", [-1e3, 1e9, -1e30, 0])
def test_geometric_median_follows_three_sites_of_five(step_of, fault):
    assert step_of("geometric_median", [1, 1, 1, fault, fault]) == pytest.approx([1], abs=0.05)


@pytest.mark.parametrize("scale", [1e3, 1e15, 1e17, 1e30])
def test_geometric_median_is_bounded_for_any_size_of_fault(step_of, scale):
    random = np.random.default_rng(0)
    sound = random.normal(1, 0.1, size=(7, 500))
    faulty = random.normal(-scale, scale, size=(3, 500))
    step = step_of("geometric_median", [*sound, *faulty])
    assert np.linalg.norm(step - 1) < np.linalg.norm(sound[0])


def test_geometric_median_counts_examples_and_not_sites(step_of):
    step = step_of("geometric_median", [1, -1e9, -1e9], examples=[8, 1, 1])
    assert step == pytest.approx([1], abs=0.01)


@pytest.mark.parametrize("delta", [0, 3])
def test_geometric_median_of_equal_updates_is_that_update(step_of, delta):
    assert step_of("geometric_median", [delta] * 3) == pytest.approx([delta])


def test_fednova_gives_more_steps_no_more_influence(step_of):
    step = step_of("fednova", [[-1, 1], [9, 9]], metrics=[{"steps": 1}, {"steps": 9}])
    assert step == pytest.approx([0, 5])


def test_qfedavg_favors_the_site_with_the_higher_loss(step_of):
    deltas = [[0.01, 0], [0, 0.01]]
    losses = [{"loss": 1}, {"loss": 3}]
    assert step_of("qfedavg", deltas, metrics=losses, q=0) == pytest.approx([0.005, 0.005])
    assert step_of("qfedavg", deltas, metrics=losses, q=2) == pytest.approx(
        [0.001, 0.009], rel=0.01
    )


def test_sign_election_averages_only_the_sites_that_agree(step_of):
    step = step_of("sign_election", [[2, -4, 0], [4, 1, 0], [-1, -6, 0]])
    assert step == pytest.approx([3, -5, 0])

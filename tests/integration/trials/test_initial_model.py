"""Every model of a series loads in the order in which the user gave the initial one."""

import numpy as np
import pytest
from safetensors.numpy import save_file

from gradsharding.client import load
from gradsharding.formats.metadata.order import ORDER
from gradsharding.model_files.locating import locate
from gradsharding.trials import simulate

pytestmark = pytest.mark.server

INITIAL = {"weight": np.zeros(2), "scale": np.zeros(2), "bias": np.zeros(2)}


def by_position(weights, _site):
    steps = enumerate(weights.items())
    return {name: array + index for index, (name, array) in steps}, 1


def run(initial, directory, **options):
    options = {"sites": 1, "rounds": 2, "workers": 0} | options
    return simulate(initial, train=by_position, directory=directory, **options)


def first_values(path):
    return [(name, array[0]) for name, array in load(path).items()]


@pytest.mark.parametrize("options", [{}, {"compression": "Int8"}, {"exclude": ["scale"]}], ids=str)
def test_archive_keeps_its_order_in_the_final_model(tmp_path, options):
    np.savez(tmp_path / "initial.npz", **INITIAL)
    trial = run(tmp_path / "initial.npz", tmp_path / "trial", **options)
    model = (
        tmp_path / "trial/sites/site-0/model.safetensors" if "exclude" in options else trial.model
    )
    assert first_values(model) == [("weight", 0), ("scale", 2), ("bias", 4)]


def test_sorted_model_is_stored_without_an_order(tmp_path):
    save_file(INITIAL, tmp_path / "initial.safetensors")
    trial = run(tmp_path / "initial.safetensors", tmp_path / "trial", rounds=1)
    assert ORDER not in locate(trial.model).metadata

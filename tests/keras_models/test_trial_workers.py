"""Keras models reach a trial's workers whole, and the workers' children can use its backends."""

import sys
from importlib import import_module

import keras
import pytest
from support.trial_scripts import model_of, run_script

from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.trials.workers.packing import pack, unpack

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

MODELS = """
import keras

encoder = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, use_bias=False)])
autoencoder = keras.Sequential([keras.Input((1,)), encoder])
"""

TRAIN = """
import numpy as np

def train(weights, site):
    autoencoder.set_weights([np.full((1, 1), 7.0)])
    return {"w": weights["w"] + encoder.get_weights()[0].item()}, 1
"""

COMPUTING = """
import jax.numpy, torch

ONES = torch.ones(300, 300)

def compute():
    return float(jax.numpy.ones(2).sum()) + (ONES @ ONES)[0, 0].item()
"""

WITH_POOL = """
import computing, multiprocessing

def train(weights, site):
    own = computing.compute()  # starts threads, after which a forked child would hang
    with multiprocessing.Pool(1) as pool:
        return {"w": weights["w"] + own + pool.apply(computing.compute)}, 1
"""


def nested():
    inner = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)], name="inner")
    return inner, keras.Sequential([keras.Input((1,)), inner, keras.layers.Dense(1)], name="outer")


@pytest.mark.server
def test_script_with_a_model_inside_another_runs_only_without_workers(tmp_path):
    refused = run_script(MODELS + TRAIN, tmp_path)
    assert refused.returncode == 1
    error = refused.stderr.splitlines()[-1]
    assert all(word in error for word in ("UsageError", "`encoder`", "`autoencoder`", "workers=0"))

    assert model_of(MODELS + TRAIN, tmp_path, workers=0) == 7


@pytest.mark.parametrize(
    "part", [lambda model: model.layers[0], lambda model: model.trainable_variables]
)
def test_layer_or_variables_beside_their_model_are_refused(part):
    inner, outer = nested()
    with pytest.raises(UsageError, match=r"'outer'.*workers=0"):
        pack((outer, part(inner)))


def test_frozen_inner_model_and_second_name_are_sent():
    inner, outer = nested()
    inner.trainable = False
    unpacked = unpack(pack((inner, outer, outer)))
    inner_copy, outer_copy, alias = unpacked.value
    assert alias is outer_copy
    assert inner_copy.get_weights()[0] == outer_copy.get_weights()[0] == inner.get_weights()[0]
    assert unpacked.new_warnings() == []


def test_nested_models_of_a_module_get_a_warning(tmp_path, monkeypatch):
    (tmp_path / "nested_models.py").write_text(MODELS)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        (warning,) = unpack(pack(import_module("nested_models"))).new_warnings()
    finally:
        del sys.modules["nested_models"]
    assert all(word in warning for word in ("`encoder`", "`autoencoder`", "workers=0"))


@pytest.mark.server
@pytest.mark.parametrize("workers", [0, 1])
def test_children_use_jax_and_pytorch(tmp_path, workers):
    (tmp_path / "computing.py").write_text(COMPUTING)
    assert model_of(WITH_POOL, tmp_path, workers) == 2 * 302

"""``simulate()`` rejects a mistake by its argument's name, before it creates anything."""

import numpy as np
import pytest

from gradsharding._tools.trials.python.arguments import json_values, without_flags
from gradsharding.sdk import UsageError
from gradsharding.trials import simulate


@pytest.mark.parametrize(
    ("mistake", "named"),
    [
        ({"initial": "absent.safetensors"}, "absent.safetensors"),
        ({"initial": [np.zeros(2)]}, "initial"),
        ({"train": None}, "train"),
        ({"train": "train.py:train"}, "train"),
        ({"train": lambda weights: weights}, "train must take"),
        ({"test": lambda _weights, _site: {}}, "test must take"),
        ({"evaluate": lambda _weights: {}}, "evaluate must take"),
        ({"sites": 1001}, "sites"),
        ({"sites": "north"}, "sites"),
        ({"sites": []}, "sites"),
        ({"sites": ["a", "../b"]}, "sites"),
        ({"sites": ["evaluator"], "test": len}, "evaluator"),
        ({"sample": 0.1}, "sample"),
        ({"sample": 4}, "sample"),
        ({"sample": 2, "best": "loss"}, "test"),
        ({"min_clients": 4}, "min_clients"),
        ({"rounds": -1}, "rounds"),
        ({"rounds": 0}, "`evaluate` or `test`"),
        ({"workers": True}, "workers"),
        ({"gpus": 2}, "gpus"),
        ({"gpus": "0,1"}, "gpus"),
        ({"gpus": []}, "gpus"),
        ({"gpus": [0, -1]}, "gpus"),
        ({"gpus": [0], "workers": 0}, "gpus.*workers=0"),
        ({"gpus": [0, 2]}, "`gpus` has 2.*'4,6'"),
        ({"buffers": "*.variance"}, "buffers"),
        ({"exclude": "head.*"}, "exclude"),
        ({"settings": {"optimizer": object()}}, "settings"),
        ({"overwrite": "no"}, "overwrite"),
        ({"compression": 8}, "compression"),
    ],
)
def test_invalid_argument_is_named(tmp_path, monkeypatch, mistake, named):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,6")
    valid = {
        "initial": {"w": np.zeros(2, "f4")},
        "train": lambda weights, _site: (weights, 1, {}),
        "sites": 3,
    }
    with pytest.raises(UsageError, match=named) as caught:
        simulate(**valid | mistake, directory=tmp_path / "trial")
    assert "--" not in str(caught.value)
    assert list(tmp_path.iterdir()) == []


def test_paths_and_quoted_output_keep_their_dashes():
    message = "a--dir needs --best-mode.\nusage: train.py --seed"
    assert without_flags(message) == "a--dir needs `best_mode`.\nusage: train.py --seed"


def test_keys_that_become_text_are_named(tmp_path, caplog):
    (tmp_path / "not a trial").touch()  # ends the call before a store starts
    settings = {"epochs": {0: 5}, "groups": [{"lr": 1, None: 2}], "names": {"0": 1}}
    initial = {"w": np.zeros(2)}
    with pytest.raises(UsageError, match="neither"):
        simulate(initial, train=max, sites=1, settings=settings, directory=tmp_path)
    assert "settings['epochs'][0], settings['groups'][0][None] " in caplog.text


def test_mapping_with_attribute_access_is_no_module(tmp_path):
    class Attributes(dict):
        __getattr__ = dict.__getitem__

    (tmp_path / "notes.txt").touch()
    with pytest.raises(UsageError, match="neither"):  # the folder is checked after the model
        simulate(Attributes(w=np.zeros(2)), train=max, sites=1, directory=tmp_path)


def test_settings_of_a_numpy_sweep_become_json():
    values = json_values("settings", {"lr": np.float32(0.5), "betas": (0.9, 1.0)})
    assert repr(values) == "{'lr': 0.5, 'betas': [0.9, 1]}"

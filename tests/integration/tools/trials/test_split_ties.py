"""A trial stops if it excludes one name of a tie that the model states, and not for a copy."""

import json

import numpy as np
import pytest
from safetensors.numpy import save_file

from gradsharding.trials import TrialFailed, simulate

pytestmark = pytest.mark.server

EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
VALUES = np.arange(6, dtype="f4").reshape(3, 2)
TIED = {"tie_word_embeddings": True}


def run(folder, excluded, *, config=None, marks=None, steps=(1, 1), names=(EMBEDDING, HEAD)):
    """Add the first step to the embedding, and the second to its copies."""
    model = folder / "initial"
    model.mkdir()
    stored = [name for name in names if name not in (marks or {})]
    tensors = dict.fromkeys(stored, VALUES) | {
        "norm.weight": np.ones(2),
        "lm_head.bias": np.ones(3),
    }
    save_file(tensors, model / "model.safetensors", marks)
    (model / "config.json").write_text(json.dumps({"model_type": "llama", **(config or {})}))

    def train(weights, _site):
        copies = dict.fromkeys(names, VALUES + steps[1])
        trained = {EMBEDDING: VALUES + steps[0], "norm.weight": weights["norm.weight"] + 1}
        return weights | copies | trained, 1

    options = {"sites": 1, "rounds": 1, "workers": 0, "directory": folder / "trial"}
    return simulate(model, train=train, exclude=[excluded], **options)


def test_tie_in_the_config_stops_the_trial(tmp_path):
    with pytest.raises(TrialFailed, match=rf"excludes '{HEAD}'.*aggregated '{EMBEDDING}'"):
        run(tmp_path, HEAD, config=TIED)


def test_tie_in_the_models_mark_stops_the_trial(tmp_path):
    with pytest.raises(TrialFailed, match=rf"excludes '{HEAD}'.*aggregated '{EMBEDDING}'"):
        run(tmp_path, "lm_head.*", marks={HEAD: EMBEDDING})


@pytest.mark.parametrize(
    ("excluded", "options"),
    [
        (HEAD, {}),
        (HEAD, {"config": TIED, "steps": (1, 2)}),
        (HEAD, {"config": TIED, "steps": (0, 0)}),
        ("target.*", {"config": TIED, "names": (EMBEDDING, HEAD, f"target.{HEAD}")}),
    ],
    ids=["no stated tie", "untied by the trainer", "frozen", "target network"],
)
def test_harmless_copy_is_kept(tmp_path, excluded, options):
    assert run(tmp_path, excluded, **options).history[-1]["state"] == "Succeeded"

"""Run the Lightning example as a user would, and a user's copy of its earlier callback."""

import runpy
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from support.example_runs import run_example
from support.tutorials import ROOT
from torch.utils.data import DataLoader

pytestmark = [
    pytest.mark.server,
    pytest.mark.skipif(not find_spec("lightning"), reason="`make torch-oldest` has no Lightning"),
    # Lightning's advice depends on the machine's cores and GPUs, and it uses deprecated functions.
    pytest.mark.filterwarnings("ignore:::lightning"),
]

EXAMPLE = ROOT / "examples/lightning_digits"
CALLBACK = Path(__file__).with_name("released_lightning_callback.py")
ROUNDS = 2
STEPS = 40


@pytest.fixture
def task():
    """The variables of the example's ``model.py``."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        task = runpy.run_path(str(EXAMPLE / "model.py"))

        @torch.no_grad()
        def evaluate(model):  # the earlier callback calls this
            guesses = model.layers(task["images"][task["held_out"]]).argmax(dim=1)
            return {"accuracy": (guesses == task["labels"][task["held_out"]]).float().mean().item()}

        task["Classifier"].evaluate = evaluate
        yield task


@pytest.fixture
def series(task, start_series, monkeypatch):
    series = start_series(task["Classifier"](), ["north"], ROUNDS, evaluation={})
    arguments = series.arguments("north")
    monkeypatch.setenv("GRADSHARDING_INVITATION", arguments["urls"])
    monkeypatch.setenv("GRADSHARDING_STATE_DIR", arguments["state_dir"])
    return series


def fit(model, images, labels):
    """Train with the callback, and return the number of optimizer steps."""
    from lightning import Trainer

    callback = runpy.run_path(str(CALLBACK))["Federate"](STEPS)
    trainer = Trainer(
        callbacks=[callback],
        max_epochs=-1,
        accumulate_grad_batches=2,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    examples = list(zip(images, labels, strict=True))
    trainer.fit(model, DataLoader(examples, batch_size=32, shuffle=True))
    return trainer.global_step


def test_copied_callback_trains_until_the_series_ends(task, series):
    images = task["images"][~task["held_out"]]
    labels = task["labels"][~task["held_out"]]
    assert fit(task["Classifier"](), images, labels) == ROUNDS * STEPS
    assert series.wait().succeeded

    first, second = series.results
    assert first.metrics["loss"] > second.metrics["loss"]
    assert series.evaluation(0, "north").metrics["accuracy"] < 0.3
    assert series.evaluation(ROUNDS, "north").metrics["accuracy"] > 0.8

    restarted = task["Classifier"]()
    assert fit(restarted, images, labels) == 0
    torch.testing.assert_close(restarted.state_dict(), series.model(ROUNDS), rtol=0, atol=0)


def test_error_in_a_step_closes_the_site(task, series):
    """A site that stayed open would leave threads, which fails any test."""
    unknown_labels = task["labels"] + 10
    with pytest.raises(IndexError):
        fit(task["Classifier"](), task["images"], unknown_labels)
    assert not series.has_update(1, "north")


@pytest.mark.soak
def test_sites_with_five_digits_each_learn_all_ten(tmp_path):
    report = run_example("lightning_digits", tmp_path)

    accuracies = [entry["metrics"]["accuracy"]["mean"] for entry in report["evaluations"]]
    assert accuracies[0] < 0.3
    assert accuracies[-1] > 0.8

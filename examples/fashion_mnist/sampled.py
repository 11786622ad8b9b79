"""Train 10 of 100 sites in each round, and score every model on the test set."""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import fashion_data
import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from gradsharding.trials import simulate

if TYPE_CHECKING:
    from fashion_data import Examples

    from gradsharding.trials import Site, Trial

    Weights = dict[str, np.ndarray]

SITES = 100
SAMPLE = 10
BATCH = 10
LEARNING_RATE = 0.05


def new_model() -> nn.Module:
    """Return an untrained MLP with two hidden layers."""
    return nn.Sequential(
        nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10)
    )


def model_with(weights: Weights) -> nn.Module:
    """Return the MLP with a round's weights."""
    model = new_model()
    model.load_state_dict({name: torch.from_numpy(array) for name, array in weights.items()})
    return model


def as_tensors(examples: Examples) -> tuple[torch.Tensor, torch.Tensor]:
    """Return flat images with pixels from 0 to 1, and their labels."""
    images, labels = examples
    return torch.tensor(images).flatten(1) / 255, torch.tensor(labels)


def train(
    weights: Weights, site: Site, shares: list[Examples]
) -> tuple[dict[str, torch.Tensor], int, dict[str, float]]:
    """Train for one epoch on a site's share of the data."""
    model = model_with(weights)
    optimizer = torch.optim.SGD(model.parameters(), lr=site.settings["lr"])
    inputs, labels = as_tensors(shares[site.index])
    random = np.random.default_rng([site.settings["seed"], site.index, site.round])
    order = torch.from_numpy(random.permutation(len(labels)))
    losses = []
    for batch in order.split(BATCH):
        loss = cross_entropy(model(inputs[batch]), labels[batch])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return model.state_dict(), len(labels), {"loss": float(np.mean(losses))}


def score(weights: Weights, examples: Examples) -> dict[str, float]:
    """Score a global model."""
    inputs, labels = as_tensors(examples)
    with torch.no_grad():
        predictions = model_with(weights)(inputs).argmax(dim=1)
    return {"accuracy": int((predictions == labels).sum()) / len(labels)}


def run(shares: list[Examples], test: Examples, split: str, seed: int, **options: Any) -> Trial:
    """Run a trial with a site for each share. ``options`` go to ``simulate``."""
    torch.manual_seed(seed)
    return simulate(
        new_model(),
        train=partial(train, shares=shares),
        test=partial(score, examples=test),
        sites=len(shares),
        seed=seed,
        # The split is a setting so that `gradsharding report` can tell the trials apart.
        settings={"lr": LEARNING_RATE, "split": split, "seed": seed},
        **options,
    )


def show_progress(history: list[dict[str, Any]]) -> None:
    """Overwrite the current line with the latest score."""
    if scored := [row for row in history if row.get("test_accuracy") is not None]:
        latest = scored[-1]
        print(f"round {latest['round']}: {latest['test_accuracy']:6.1%}", end="\r", flush=True)


def main() -> None:
    """Run or resume one trial, and print its final accuracy."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--split", choices=fashion_data.SPLITS, default="iid")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--dir", help="the trial's folder (default: trial-SPLIT-SEED)")
    parser.add_argument("--data", type=Path, default=fashion_data.DEBIAN_FOLDER, metavar="FOLDER")
    options = parser.parse_args()
    if options.seed < 0:
        parser.error(f"--seed must be at least 0, not {options.seed}")

    examples = fashion_data.load("train", options.data)
    trial = run(
        fashion_data.equal_shares(examples, SITES, options.split, options.seed),
        fashion_data.load("test", options.data),
        options.split,
        options.seed,
        sample=SAMPLE,
        rounds=options.rounds,
        progress=show_progress,
        directory=options.dir or f"trial-{options.split}-{options.seed}",
        resume=True,
    )
    print(f"{trial.model} has a test accuracy of {trial.history[-1]['test_accuracy']:.1%}")


if __name__ == "__main__":
    main()

"""Train a small MLP on one site's share of Fashion-MNIST.

python mlp.py --initial initial.safetensors
gradsharding simulate initial.safetensors --sites 5 --rounds 12 --evaluation --script "python mlp.py"
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import TYPE_CHECKING

import fashion_data
import numpy as np
import torch
from torch.nn.functional import cross_entropy

from gradsharding.torch import save_update
from gradsharding.training import Site

if TYPE_CHECKING:
    from fashion_data import Examples
    from numpy.typing import NDArray

HIDDEN = 32
STEPS = 50
BATCH = 32
LEARNING_RATES = {"SGD": 0.05, "AdamW": 0.001}
PIXEL_MEAN = 73.0
PIXEL_DEVIATION = 90.0


def new_model(seed: int) -> torch.nn.Module:
    """Return an untrained F32 model."""
    torch.manual_seed(seed)
    return torch.nn.Sequential(
        torch.nn.Linear(28 * 28, HIDDEN), torch.nn.ReLU(), torch.nn.Linear(HIDDEN, 10)
    )


def new_optimizer(model: torch.nn.Module, name: str) -> torch.optim.Optimizer:
    """Return SGD or AdamW."""
    if name == "SGD":
        return torch.optim.SGD(model.parameters(), lr=LEARNING_RATES[name])
    return torch.optim.AdamW(model.parameters(), lr=LEARNING_RATES[name], fused=True)


def inputs_for(model: torch.nn.Module, images: NDArray[np.uint8]) -> torch.Tensor:
    """Flatten and standardize images, in the model's dtype."""
    pixels = images.reshape(len(images), -1).astype(np.float32)
    pixels -= PIXEL_MEAN
    pixels /= PIXEL_DEVIATION
    return torch.from_numpy(pixels).to(next(model.parameters()).dtype)


@torch.no_grad()
def accuracy(model: torch.nn.Module, inputs: torch.Tensor, labels: NDArray[np.int64]) -> float:
    """Return the share of correct predictions."""
    predictions = model(inputs).argmax(dim=1).numpy()
    return float(np.mean(predictions == labels))


def take_part(
    site: Site,
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    own: Examples,
    test: Examples,
    seed: tuple[int, int],
) -> None:
    """Train in every round. The batches depend only on the seed and the round."""
    images, labels = own
    for round_ in site.rounds():
        evaluate(site, model, test)
        random = np.random.default_rng([*seed, round_.number])
        losses = []
        for batch in random.integers(len(labels), size=(STEPS, BATCH)):
            logits = model(inputs_for(model, images[batch]))
            loss = cross_entropy(logits, torch.from_numpy(labels[batch]))
            model.zero_grad()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
            if round_.should_stop():
                break
        site.submit(num_examples=len(labels), metrics={"loss": float(np.mean(losses))})
    evaluate(site, model, test)


def evaluate(site: Site, model: torch.nn.Module, test: Examples) -> None:
    """Score the global model, if the series asks for that."""
    if site.wants_evaluation:
        images, labels = test
        score = accuracy(model, inputs_for(model, images), labels)
        site.submit_evaluation({"accuracy": score}, len(labels))


def main() -> None:
    """Write the initial model, or run one site of a trial."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--initial", metavar="FILE", help="only write the initial model")
    parser.add_argument("--data", type=Path, default=fashion_data.DEBIAN_FOLDER, metavar="FOLDER")
    parser.add_argument(
        "--alpha", type=float, default=1.0, help="lower makes the sites differ more"
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--optimizer", choices=LEARNING_RATES, default="SGD")
    parser.add_argument("--overlap", action="store_true", help="train during the exchange")
    parser.add_argument("--bf16", action="store_true", help="keep the weights in BF16")
    options = parser.parse_args()
    if not options.alpha > 0:
        parser.error(f"--alpha must be above 0, not {options.alpha}")
    if options.seed < 0:
        parser.error(f"--seed must be at least 0, not {options.seed}")

    model = new_model(options.seed)
    if options.initial:
        save_update(model, options.initial, num_examples=1)
        return
    if "GRADSHARDING_SITE_INDEX" not in os.environ:
        parser.error("pass --initial, or run this with `gradsharding simulate --script`")
    index = int(os.environ["GRADSHARDING_SITE_INDEX"])
    sites = int(os.environ["GRADSHARDING_SITE_COUNT"])
    images, labels = fashion_data.load("train", options.data)
    share = fashion_data.dirichlet_split(labels, sites, options.alpha, options.seed)[index]
    own = images[share], labels[share]
    test = fashion_data.load("test", options.data)

    if options.bf16:
        model.bfloat16()
    optimizer = new_optimizer(model, options.optimizer)
    with Site(model, optimizer=optimizer, overlap=options.overlap, share_metrics=True) as site:
        take_part(site, model, optimizer, own, test, (options.seed, index))


if __name__ == "__main__":
    main()

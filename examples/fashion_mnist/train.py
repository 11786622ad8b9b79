"""Train the CNN as one site of `gradsharding simulate --script`, with NIID-Bench's settings."""

import argparse
import os
from pathlib import Path

import fashion_data
import numpy as np
import torch
from cnn import CNN
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from gradsharding.training import Round, Site

BATCH_SIZE = 64
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def main() -> None:
    """Score and train each global model, until the series ends."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--data", type=Path, default=fashion_data.DEBIAN_FOLDER, help="folder with Fashion-MNIST"
    )
    parser.add_argument("--alpha", type=float, default=0.5, help="lower makes sites differ more")
    parser.add_argument("--epochs", type=int, default=10, help="epochs per round")
    parser.add_argument("--seed", type=int, default=0, help="seed of the split and the batches")
    options = parser.parse_args()
    if options.alpha <= 0 or options.epochs <= 0:
        parser.error("--alpha and --epochs must be positive")
    if "GRADSHARDING_SITE_INDEX" not in os.environ:
        parser.error("run this script with `gradsharding simulate --script`")
    index = int(os.environ["GRADSHARDING_SITE_INDEX"])
    count = int(os.environ["GRADSHARDING_SITE_COUNT"])

    training_images, training_labels = fashion_data.load("train", options.data)
    # Each test image goes to one site, so the sites' weighted mean is the test set's score.
    images, labels = fashion_data.load("test", options.data)
    test_set = as_tensors(images[index::count], labels[index::count])

    torch.set_flush_denormal(True)  # CPUs are very slow with gradients below 1e-38
    model = CNN().to(DEVICE)
    with Site(model) as site:
        for current in site.rounds():
            evaluate(site, model, test_set)
            # Settings take precedence over arguments, because reports can compare only those.
            alpha = current.settings.get("alpha", options.alpha)
            epochs = current.settings.get("epochs", options.epochs)
            seed = current.settings.get("seed", options.seed)
            if alpha <= 0 or epochs <= 0:
                parser.error("the settings alpha and epochs must be positive")
            own = fashion_data.dirichlet_split(training_labels, count, alpha, seed)[index]
            training_set = as_tensors(training_images[own], training_labels[own])
            # No state outlasts a round, so a resumed trial trains like an uninterrupted one.
            random = np.random.default_rng([seed, index, current.number])
            train(current, model, training_set, epochs, random)
            site.submit(num_examples=len(training_set))
        evaluate(site, model, test_set)


def as_tensors(images: np.ndarray, labels: np.ndarray) -> TensorDataset:
    """Return the examples with one channel of pixels from 0 to 1."""
    pixels = torch.tensor(images, device=DEVICE).unsqueeze(1) / 255
    return TensorDataset(pixels, torch.tensor(labels, device=DEVICE))


def train(
    current: Round, model: CNN, data: TensorDataset, epochs: int, random: np.random.Generator
) -> None:
    """Train for one round, starting without momentum."""
    optimizer = torch.optim.SGD(
        model.parameters(),
        lr=current.settings.get("lr", 0.01),
        momentum=0.9,
        weight_decay=1e-5,
        fused=True,
    )
    for _ in range(epochs):
        order = torch.from_numpy(random.permutation(len(data)))
        for batch in order.split(BATCH_SIZE):
            images, labels = data[batch]
            loss = cross_entropy(model(images), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()


def evaluate(site: Site, model: CNN, data: TensorDataset) -> None:
    """Report the global model's accuracy and loss, if the series asks for them."""
    if not site.wants_evaluation:
        return
    images, labels = data.tensors
    with torch.no_grad():
        scores = model(images)
    correct = (scores.argmax(dim=1) == labels).sum().item()
    metrics = {"accuracy": correct / len(data), "loss": cross_entropy(scores, labels).item()}
    site.submit_evaluation(metrics, num_examples=len(data))


if __name__ == "__main__":
    main()

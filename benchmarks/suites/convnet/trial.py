"""Fine-tune a pretrained image classifier in a trial. Importing this needs PyTorch and timm."""

from __future__ import annotations

import tempfile
from functools import partial
from typing import TYPE_CHECKING, Any

import fashion_data
import timm
import torch
from safetensors.torch import load_file
from torch.nn import functional

from gradsharding.trials import simulate

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    import numpy as np

    from gradsharding.trials import Site

MODEL = "timm/mobilenetv3_small_100.lamb_in1k"
SITES = 3
ALPHA = 1.0
STEPS = 4
BATCH = 32
LEARNING_RATE = 1e-3
PIXELS = 56
TEST_IMAGES = 3000
BATCH_NORM_MOMENTUM = 0.3
"""With the usual 0.1, ImageNet's statistics would outlast a trial of so few steps."""

SETTINGS = {
    "model": MODEL,
    "sites": SITES,
    "alpha": ALPHA,
    "steps": STEPS,
    "batch": BATCH,
    "learning_rate": LEARNING_RATE,
    "pixels": PIXELS,
    "test_images": TEST_IMAGES,
    "batch_norm_momentum": BATCH_NORM_MOMENTUM,
}

_CLASSES = 10
_TEST_BATCH = 100
_PIXEL_MEAN = 73.0
_PIXEL_DEVIATION = 90.0


class Workload:
    """The data and the network that all trials share."""

    def __init__(self, data: Path | None, rounds: int) -> None:
        torch.set_num_threads(1)  # The sums must not depend on the number of cores.
        folder = data or fashion_data.DEBIAN_FOLDER
        self._images, self._labels = fashion_data.load("train", folder)
        self._test = fashion_data.load("test", folder)
        self._rounds = rounds
        model = timm.create_model(
            f"hf-hub:{MODEL}",
            pretrained=True,
            num_classes=_CLASSES,
            bn_momentum=BATCH_NORM_MOMENTUM,
        )
        # The large gradients of a random head would damage the pretrained layers.
        for parameter in model.get_classifier().parameters():
            torch.nn.init.zeros_(parameter)
        self._initial = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        self._model = model.to(memory_format=torch.channels_last)

    def measure(self, compression: str | None, seed: int) -> dict[str, Any]:
        """Run one trial, and return its final test accuracy and a site's traffic per round."""
        shares = fashion_data.dirichlet_split(self._labels, SITES, ALPHA, seed)
        with tempfile.TemporaryDirectory(prefix="gradsharding-") as folder:
            trial = simulate(
                self._initial,
                train=partial(self._train, shares),
                sites=SITES,
                seed=seed,
                rounds=self._rounds,
                compression=compression,
                workers=0,
                directory=folder,
            )
            self._model.load_state_dict(load_file(trial.model))
        if any(row["sites"] != SITES for row in trial.history):
            raise SystemExit(f"A round did not use every site's update: {trial.history}")
        traffic = trial.report.rounds[-1].bytes_per_client
        return {
            "accuracy": self._accuracy(),
            "train_loss": [round(row["train_loss"], 4) for row in trial.history],
            "upload_bytes": traffic.upload,
            "download_bytes": traffic.download,
        }

    def _train(
        self, shares: Sequence[np.ndarray], weights: Mapping[str, np.ndarray], site: Site
    ) -> tuple[dict[str, torch.Tensor], int, dict[str, float]]:
        model = self._model.train()
        model.load_state_dict({name: torch.tensor(array) for name, array in weights.items()})
        # The rate falls, so that BatchNorm's running statistics catch up with the last weights.
        rate = LEARNING_RATE * (1 - (site.round - 1) / self._rounds)
        optimizer = torch.optim.Adam(model.parameters(), rate, fused=True)
        share = shares[site.index]
        total_loss = 0.0
        for batch in site.rng.choice(share, (STEPS, BATCH), replace=False):
            outputs = model(_inputs(self._images[batch]))
            loss = functional.cross_entropy(outputs, torch.tensor(self._labels[batch]))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            total_loss += loss.item()
        return model.state_dict(), len(share), {"loss": total_loss / STEPS}

    @torch.no_grad()
    def _accuracy(self) -> float:
        model = self._model.eval()
        images, labels = self._test
        correct = 0
        for start in range(0, TEST_IMAGES, _TEST_BATCH):
            batch = slice(start, start + _TEST_BATCH)
            predicted = model(_inputs(images[batch])).argmax(dim=1).numpy()
            correct += int((predicted == labels[batch]).sum())
        return correct / TEST_IMAGES


def _inputs(images: np.ndarray) -> torch.Tensor:
    """Convert gray images to the larger, three-channel ones that the network takes."""
    gray = (torch.tensor(images).unsqueeze(1) - _PIXEL_MEAN) / _PIXEL_DEVIATION
    enlarged = functional.interpolate(gray, size=PIXELS, mode="bilinear")
    return enlarged.expand(-1, 3, -1, -1).contiguous(memory_format=torch.channels_last)

"""The small CNN that NIID-Bench's paper describes. Run this file to save an initial model."""

import argparse

import torch
from torch import nn

from gradsharding.torch import save_update


class CNN(nn.Module):
    """Two convolutions and three linear layers, for gray images of 28 x 28 pixels."""

    def __init__(self) -> None:
        super().__init__()
        # Pooling before ReLU gives the same values as the usual order, with less work.
        self.features = nn.Sequential(
            nn.Conv2d(1, 6, kernel_size=5),
            nn.MaxPool2d(2),
            nn.ReLU(),
            nn.Conv2d(6, 16, kernel_size=5),
            nn.MaxPool2d(2),
            nn.ReLU(),
        )
        self.classifier = nn.Sequential(
            nn.Flatten(),
            nn.Linear(16 * 4 * 4, 120),
            nn.ReLU(),
            nn.Linear(120, 84),
            nn.ReLU(),
            nn.Linear(84, 10),
        )

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Return each image's scores for the ten classes."""
        if images.is_cpu and torch.backends.mkldnn.is_available():
            images = images.to_mkldnn()  # the same values, in a layout that is faster on CPUs
        features = self.features(images).to_dense()
        return self.classifier(features)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Save the CNN with random weights.")
    parser.add_argument("file", help="the safetensors file to write")
    parser.add_argument("--seed", type=int, default=0, help="seed of the weights")
    options = parser.parse_args()
    torch.manual_seed(options.seed)
    save_update(CNN(), options.file, num_examples=None)

"""The model, its data, and how to train and score it."""

from functools import cache

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

BATCH_SIZE = 16


def create_model() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 8 * 8, 128),
        nn.ReLU(),
        nn.Linear(128, 10),
    )


@cache
def load_data(partition: int, partitions: int) -> tuple[TensorDataset, TensorDataset]:
    """Return one partition's share of the training images, and of the held-out ones."""
    digits = load_digits()
    images = torch.tensor(digits.images / 16, dtype=torch.float32).unsqueeze(1)
    labels = torch.tensor(digits.target)
    held_out = torch.arange(len(labels)) % 5 == 0
    share = slice(partition, None, partitions)
    training = TensorDataset(images[~held_out][share], labels[~held_out][share])
    validation = TensorDataset(images[held_out][share], labels[held_out][share])
    return training, validation


def fit(model: nn.Module, data: TensorDataset, lr: float, epochs: int, round_: int) -> float:
    """Train the model in place with plain SGD, and return its mean loss."""
    shuffling = torch.Generator().manual_seed(round_)
    losses = []
    model.train()
    for _ in range(epochs):
        for batch in torch.randperm(len(data), generator=shuffling).split(BATCH_SIZE):
            images, labels = data[batch]
            loss = nn.functional.cross_entropy(model(images), labels)
            model.zero_grad()
            loss.backward()
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter -= lr * parameter.grad
            losses.append(loss.item())
    print(f"Trained round {round_} on {len(data)} images", flush=True)
    return sum(losses) / len(losses)


@torch.no_grad()
def accuracy(model: nn.Module, data: TensorDataset) -> float:
    images, labels = data.tensors
    model.eval()
    correct = model(images).argmax(dim=1) == labels
    return correct.float().mean().item()

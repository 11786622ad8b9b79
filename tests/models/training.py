"""Small data sets, and the training loop of the clients."""

import copy
from functools import cache

import torch
from sklearn.datasets import load_digits

NOTES = (
    "The patient was given water and sent home.",
    "The patient was given food and sent home.",
    "The patient was given a bed for the night.",
)
"""One training text per client."""


@cache
def digits(size):
    """Return 448 of scikit-learn's digits as RGB images of this size, and their labels."""
    data = load_digits()
    images = torch.tensor(data.images[:448], dtype=torch.float32)[:, None] / 16 - 0.5
    images = torch.nn.functional.interpolate(images, size=size, mode="bilinear")
    return images.repeat(1, 3, 1, 1), torch.tensor(data.target[:448])


def trained(initial, loss_of, steps, optimizer=torch.optim.Adam, *, lr):
    """Train a copy of a model to minimize ``loss_of(model, step)``. Return it in evaluation mode."""
    torch.manual_seed(0)
    model = copy.deepcopy(initial).train()
    optimizer = optimizer([one for one in model.parameters() if one.requires_grad], lr=lr)
    for step in range(steps):
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.eval()

"""FedAvg as a plain PyTorch loop. It shares no code with GradsSharding or the example's trainer."""

from __future__ import annotations

import copy
import hashlib
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import nn

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    Examples = tuple[np.ndarray, np.ndarray]


def federated_averaging(
    shares: Sequence[Examples], test: Examples, sample: int, rounds: int, seed: int
) -> Iterator[tuple[dict[str, torch.Tensor], float]]:
    """Yield the weights and the test accuracy after each round."""
    sites = [_tensors(*share) for share in shares]
    test_inputs, test_labels = _tensors(*test)
    torch.manual_seed(seed)
    model = nn.Sequential(
        nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10)
    )
    local = copy.deepcopy(model)
    for number in range(1, rounds + 1):
        start = model.state_dict()
        sums = {name: torch.zeros_like(start[name], dtype=torch.float64) for name in start}
        examples = 0
        for index in _draw(len(sites), sample, seed, number):
            inputs, labels = sites[index]
            order = np.random.default_rng([seed, index, number]).permutation(len(labels))
            local.load_state_dict(start)
            _train_epoch(local, inputs[order], labels[order])
            for name, tensor in local.state_dict().items():
                sums[name].add_(tensor, alpha=len(labels))
            examples += len(labels)
        weights = {name: (total / examples).float() for name, total in sums.items()}
        model.load_state_dict(weights)
        with torch.no_grad():
            is_correct = model(test_inputs).argmax(dim=1) == test_labels
        yield weights, int(is_correct.sum()) / len(test_labels)


def _draw(sites: int, sample: int, seed: int, number: int) -> list[int]:
    """Choose a round's sites by the rule of ``spec.sampling``, so that the models are comparable."""

    def rank(index: int) -> bytes:
        return hashlib.sha256(f"{seed}/{number}/site-{index}".encode()).digest()

    return sorted(range(sites), key=rank)[:sample]


def _train_epoch(model: nn.Module, inputs: torch.Tensor, labels: torch.Tensor) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for batch, targets in zip(inputs.split(10), labels.split(10), strict=True):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(batch), targets).backward()
        optimizer.step()


def _tensors(images: np.ndarray, labels: np.ndarray) -> tuple[torch.Tensor, torch.Tensor]:
    return torch.tensor(images.reshape(-1, 784)) / 255, torch.tensor(labels)

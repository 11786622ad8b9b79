"""A small NumPy network and a non-IID split of scikit-learn's digits dataset.

The network is much wider than 8x8 digits need: S3 parts must be at least 5 MiB, and an update of
24.6 MiB gives four reducers work. All values are float32 and determined by the given seeds.
"""

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

F32 = NDArray[np.float32]
Weights = Mapping[str, F32]
"""Tensor name → values: ``layer<i>.weight`` of shape (inputs, outputs) and ``layer<i>.bias`` of
shape (outputs,)."""

CLASSES = 10
SHAPE = (64, 2048, 3072, CLASSES)
"""Units per layer, for a total of 6,458,378 parameters."""

TEST_EXAMPLES = 360
FEWEST_EXAMPLES = 20
"""Minimum number of examples per client; smaller batches barely train."""


@dataclass(frozen=True, slots=True)
class Examples:
    """A labeled dataset.

    Attributes:
        x: One row of float32 pixel values from 0 to 1 per example.
        y: The digit of each example.
    """

    x: F32
    y: NDArray[np.int64]

    def __len__(self) -> int:
        return len(self.y)

    def take(self, indices: NDArray[np.int64]) -> Examples:
        """Return the subset at ``indices``."""
        return Examples(self.x[indices], self.y[indices])


@dataclass(frozen=True, slots=True)
class Schedule:
    """Stochastic gradient descent settings for one client in one round."""

    epochs: int = 2
    batch: int = 48
    rate: float = 0.1


def load_digits(seed: int) -> tuple[Examples, Examples]:
    """Load and shuffle scikit-learn's 1,797 digits.

    Args:
        seed: Seed for the shuffle.

    Returns:
        The training set and a test set of 360 examples.
    """
    from sklearn import datasets

    digits = datasets.load_digits()
    order = np.random.default_rng(seed).permutation(len(digits.target))
    every = Examples(
        (digits.data[order] / 16).astype(np.float32), digits.target[order].astype(np.int64)
    )
    cut = np.arange(len(every))
    return every.take(cut[TEST_EXAMPLES:]), every.take(cut[:TEST_EXAMPLES])


def dirichlet_split(
    labels: NDArray[np.int64], clients: int, alpha: float, seed: int, fewest: int = FEWEST_EXAMPLES
) -> list[NDArray[np.int64]]:
    """Split each class among clients in proportions drawn from Dirichlet(alpha).

    See Hsu, Qi and Brown 2019 (arXiv 1909.06335).

    Args:
        labels: The class of each example.
        clients: Number of clients.
        alpha: Concentration. Smaller values give each client fewer classes.
        seed: Seed for the split.
        fewest: Minimum number of examples per client. The split is redrawn until it is met.

    Returns:
        The sorted example indices of each client.

    Raises:
        ValueError: ``fewest`` is negative or exceeds half of an even share.
    """
    if not 0 <= fewest <= len(labels) // (2 * clients):
        raise ValueError(
            f"fewest must be from 0 to {len(labels) // (2 * clients)} for {len(labels)} examples "
            f"and {clients} clients, not {fewest}"
        )
    random = np.random.default_rng(seed)
    while True:
        shares: list[list[NDArray[np.int64]]] = [[] for _ in range(clients)]
        for label in np.unique(labels):
            members = random.permutation(np.flatnonzero(labels == label))
            borders = np.cumsum(random.dirichlet([alpha] * clients))[:-1] * len(members)
            for share, piece in zip(
                shares, np.split(members, borders.astype(np.int64)), strict=True
            ):
                share.append(piece)
        split = [np.sort(np.concatenate(share)) for share in shares]
        if min(map(len, split)) >= fewest:
            return split


def initial(shape: Sequence[int], seed: int) -> Weights:
    """Initialize weights as in He et al. 2015 (arXiv 1502.01852).

    The last layer is scaled down so that initial predictions are nearly uniform.
    """
    random = np.random.default_rng(seed)
    weights: dict[str, F32] = {}
    for layer, (inputs, outputs) in enumerate(itertools.pairwise(shape), start=1):
        scale = np.sqrt(2 / inputs) * (0.1 if layer == len(shape) - 1 else 1)
        weights[f"layer{layer}.weight"] = random.standard_normal(
            (inputs, outputs), np.float32
        ) * np.float32(scale)
        weights[f"layer{layer}.bias"] = np.zeros(outputs, np.float32)
    return weights


def accuracy(weights: Weights, examples: Examples) -> float:
    """Return the fraction of examples classified correctly."""
    return float(np.mean(_activations(weights, examples.x)[-1].argmax(axis=1) == examples.y))


def train(weights: Weights, examples: Examples, schedule: Schedule, seed: Sequence[int]) -> Weights:
    """Train a copy of ``weights`` on ``examples`` and return it."""
    random = np.random.default_rng(seed)
    new = {name: values.copy() for name, values in weights.items()}
    scratch = {name: np.empty_like(values) for name, values in weights.items()}
    for _ in range(schedule.epochs):
        order = random.permutation(len(examples))
        for start in range(0, len(order), schedule.batch):
            _descend(
                new, examples.take(order[start : start + schedule.batch]), schedule.rate, scratch
            )
    return new


def _activations(weights: Weights, x: F32) -> list[F32]:
    """Return the input, each hidden layer's ReLU output and the logits."""
    layers = len(weights) // 2
    values = [x]
    for layer in range(1, layers + 1):
        raw = values[-1] @ weights[f"layer{layer}.weight"] + weights[f"layer{layer}.bias"]
        values.append(np.maximum(raw, 0, out=raw) if layer < layers else raw)
    return values


def _descend(weights: Weights, batch: Examples, rate: float, scratch: Weights) -> None:
    """Take one in-place gradient step on the mean cross-entropy.

    ``scratch`` has the shapes of the weights. The learning rate is applied to the logit error,
    which avoids scaling a 24 MiB gradient afterwards.
    """
    values = _activations(weights, batch.x)
    error = np.exp(values[-1] - values[-1].max(axis=1, keepdims=True))
    error /= error.sum(axis=1, keepdims=True)
    error[np.arange(len(batch)), batch.y] -= 1
    error *= np.float32(rate / len(batch))
    for layer in range(len(values) - 1, 0, -1):
        name = f"layer{layer}"
        below = values[layer - 1]
        gradient = np.matmul(below.T, error, out=scratch[f"{name}.weight"])
        bias = error.sum(axis=0)
        if layer > 1:
            error = error @ weights[f"{name}.weight"].T
            error *= below > 0
        np.subtract(weights[f"{name}.weight"], gradient, out=weights[f"{name}.weight"])
        np.subtract(weights[f"{name}.bias"], bias, out=weights[f"{name}.bias"])

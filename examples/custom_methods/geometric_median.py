"""The geometric median by smoothed Weiszfeld iterations (Pillutla et al., 2022)."""

import numpy as np


def geometric_median(
    deltas: np.ndarray,
    shares: np.ndarray,
    gram: np.ndarray,
    *,
    iterations: int = 10,
    smoothing: float = 1e-6,
) -> np.ndarray:
    # Each estimate is weights @ deltas, so gram gives its distance from every site.
    weights = shares
    for _ in range(iterations):
        products = gram @ weights
        squared = np.diag(gram) - 2 * products + weights @ products
        weights = shares / np.sqrt(np.maximum(squared, smoothing**2))
        weights /= weights.sum()
    return weights @ deltas

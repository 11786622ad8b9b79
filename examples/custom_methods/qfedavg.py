"""q-FedAvg (Li et al., 2020): the sites that the model serves worst count most."""

import numpy as np


def qfedavg(
    deltas: np.ndarray,
    metrics: dict,
    gram: np.ndarray,
    *,
    q: float = 1.0,
    learning_rate: float = 0.1,
) -> np.ndarray:
    loss = metrics["loss"] + 1e-10  # of the received model, before training
    squared_norms = np.diag(gram)
    curvature = loss**q + q * loss ** (q - 1) * squared_norms / learning_rate
    return loss**q @ deltas / curvature.sum()

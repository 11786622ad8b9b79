"""FedNova (Wang et al., 2020): a site that takes more local steps gains no more influence."""

import numpy as np


def fednova(
    deltas: np.ndarray, shares: np.ndarray, metrics: dict, *, rate: float = 1.0
) -> np.ndarray:
    steps = metrics["steps"]  # one value per site
    return rate * (shares @ steps) * (shares / steps) @ deltas

"""Elect the sign of each weight's step, and average the sites that agree with it."""

import numpy as np


def sign_election(deltas: np.ndarray, shares: np.ndarray) -> np.ndarray:
    agrees = deltas * np.sign(shares @ deltas) > 0
    return shares @ (deltas * agrees) / np.maximum(shares @ agrees, 1e-300)

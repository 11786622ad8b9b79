"""Shamir's secret sharing of 32-byte secrets. A share is a polynomial's value at a position."""

import math
import secrets
from collections.abc import Iterable, Sequence

PRIME = 2**256 + 297
"""The smallest prime above every secret."""

SHARE_BYTES = 33


def split(secret: bytes, threshold: int, positions: Iterable[int]) -> list[bytes]:
    """Return a share for each distinct, positive position. Any ``threshold`` give the secret."""
    coefficients = [secrets.randbelow(PRIME) for _ in range(threshold - 1)]
    coefficients.append(int.from_bytes(secret))
    shares = []
    for position in positions:
        assert position > 0  # the value at zero is the secret
        value = 0
        for coefficient in coefficients:
            value = value * position + coefficient
        shares.append((value % PRIME).to_bytes(SHARE_BYTES))
    return shares


def lagrange_weights(positions: Sequence[int]) -> list[int]:
    """Return the weights that interpolate at zero. All secrets with these holders share them."""
    weights = []
    for position in positions:
        others = [other for other in positions if other != position]
        inverse = pow(math.prod(other - position for other in others), -1, PRIME)
        weights.append(math.prod(others) * inverse % PRIME)
    return weights


def combine(shares: Iterable[bytes], weights: Sequence[int]) -> bytes:
    """Return the secret. A wrong share gives a wrong secret, so the caller must check it."""
    value = sum(
        int.from_bytes(share) * weight for share, weight in zip(shares, weights, strict=True)
    )
    return (value % PRIME).to_bytes(SHARE_BYTES)[1:]

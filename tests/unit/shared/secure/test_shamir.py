"""Shamir sharing, against Gaussian elimination and PyCryptodome's arithmetic."""

import itertools
import random

import pytest
from Crypto.Math.Numbers import Integer
from Crypto.Util.number import isPrime

from gradsharding._shared.secure.shamir import PRIME, SHARE_BYTES, combine, lagrange_weights, split

SECRETS = [bytes(32), b"\xff" * 32, bytes(range(32))]


def solve(positions, shares):
    """Return a polynomial's coefficients, lowest first, from its Vandermonde system."""
    size = len(positions)
    rows = [
        [x**power % PRIME for power in range(size)] + [int.from_bytes(share)]
        for x, share in zip(positions, shares, strict=True)
    ]
    for column in range(size):
        scale = int(Integer(rows[column][column]).inverse(PRIME))
        pivot = [value * scale % PRIME for value in rows[column]]
        rows = [[(a - r[column] * b) % PRIME for a, b in zip(r, pivot, strict=True)] for r in rows]
        rows[column] = pivot
    return [row[-1] for row in rows]


def test_modulus_is_the_first_prime_above_every_secret():
    assert [n for n in range(2**256, PRIME + 1) if isPrime(n)] == [PRIME]


@pytest.mark.parametrize("secret", SECRETS, ids=bytes.hex)
@pytest.mark.parametrize(("threshold", "members"), [(3, 4), (7, 10), (16, 30)])
def test_shares_lie_on_a_polynomial_of_full_degree(secret, threshold, members):
    positions = range(1, members + 1)
    coefficients = solve(positions, split(secret, threshold, positions))
    assert coefficients[0] == int.from_bytes(secret)
    # A lower degree or small coefficients would let fewer shares reveal the secret.
    assert all(value > 2**192 for value in coefficients[1:threshold])
    assert len(set(coefficients[1:threshold])) == threshold - 1
    assert not any(coefficients[threshold:])


@pytest.mark.parametrize("threshold", [3, 4, 67, 100])
def test_combine_reads_independently_made_shares(threshold):
    source = random.Random(threshold)
    secret = source.randbytes(32)
    terms = [int.from_bytes(secret)] + [source.randrange(PRIME) for _ in range(threshold - 1)]
    positions = source.sample(range(1, 101), threshold)
    values = [sum(c * x**power for power, c in enumerate(terms)) % PRIME for x in positions]
    assert combine([v.to_bytes(SHARE_BYTES) for v in values], lagrange_weights(positions)) == secret


@pytest.mark.parametrize("secret", SECRETS, ids=bytes.hex)
def test_exactly_the_sets_at_or_above_the_threshold_recover(secret):
    shares = dict(enumerate(split(secret, 4, range(1, 7)), 1))
    for size in range(1, 7):
        for holders in itertools.combinations(shares, size):
            found = combine([shares[holder] for holder in holders], lagrange_weights(holders))
            assert (found == secret) == (size >= 4)


def test_every_split_uses_a_new_polynomial():
    assert not set(split(SECRETS[0], 3, [1, 2, 3])) & set(split(SECRETS[0], 3, [1, 2, 3]))

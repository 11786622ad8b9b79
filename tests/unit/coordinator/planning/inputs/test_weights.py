"""Weight capping enforces the share exactly and reduces no weight more than necessary."""

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradsharding._coordinator.planning.inputs.participant import capped
from gradsharding._tools.verification import reference
from gradsharding.api.shares import min_participants

SHARES = st.decimals("0.01", "1", places=2).map(float)
WEIGHTS = st.lists(st.integers(1, 100) | st.integers(1, 2**53), min_size=1, max_size=20)


@given(WEIGHTS, SHARES)
def test_cap_is_valid_and_maximal(weights, share):
    found = capped(weights, share)
    if len(weights) * Fraction(str(share)) < 1:
        assert found is None
        return
    most, total, limit = Fraction(str(share)), sum(found), max(found)
    assert all(weight <= most * total for weight in found)
    assert all(
        one in (own, limit) and 1 <= one <= own for one, own in zip(found, weights, strict=True)
    )
    if found != weights:
        higher = [min(weight, limit + 1) for weight in weights]
        assert max(higher) > most * sum(higher)


@given(WEIGHTS, SHARES)
def test_cap_matches_reference(weights, share):
    found = capped(weights, share)
    assert reference.capped(weights, share) == (found or [0] * len(weights))


@given(WEIGHTS, SHARES, st.data())
def test_recapping_subset_equals_capping_original_weights(weights, share, data):
    """A later revision can therefore start from either the capped or the original weights."""
    found = capped(weights, share)
    if found is None:
        return
    left = data.draw(st.sets(st.sampled_from(range(len(weights))), min_size=1))
    own, cut = [weights[i] for i in left], [found[i] for i in left]
    assert capped(own, share) == capped(cut, share)


@given(WEIGHTS, SHARES, st.randoms(use_true_random=False))
def test_cap_ignores_order(weights, share, random):
    found = capped(weights, share)
    if found is None:
        return
    by_weight = dict(zip(weights, found, strict=True))
    shuffled = list(weights)
    random.shuffle(shuffled)
    assert capped(shuffled, share) == [by_weight[weight] for weight in shuffled]


@pytest.mark.parametrize(
    ("weights", "share", "wanted"),
    [
        ([1000, 10, 10, 10], 0.5, [30, 10, 10, 10]),
        ([1000, 900, 10, 10], 0.3, [15, 15, 10, 10]),
        ([5, 5], 0.5, [5, 5]),
        ([7, 5], 0.5, [5, 5]),
        ([1, 2, 3], 1.0, [1, 2, 3]),
        ([9], 1.0, [9]),
        ([9, 1], 0.4, None),
    ],
)
def test_cap_worked_examples(weights, share, wanted):
    assert capped(weights, share) == wanted


def test_min_participants():
    assert [min_participants(share) for share in (1.0, 0.5, 0.34, 0.33, 0.1)] == [1, 2, 3, 4, 10]


def test_share_of_one_nth_allows_n_updates():
    """The float 0.3333333333333333 is slightly less than a third."""
    for count in range(1, 2001):
        assert min_participants(1 / count) == count
        assert min_participants(float(f"{1 / count:.17g}")) == count
    assert min_participants(0.33) == 4
    assert capped([5, 1, 1], 1 / 3) == [1, 1, 1]

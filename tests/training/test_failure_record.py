"""``Site`` and ``federate`` tell the launcher of their pod why they have ended."""

import pytest
from training.regression import Counter

from gradsharding._shared.documents.site_failure import FAILURE_VARIABLE, Cause, read_failure
from gradsharding._site.training.ranks import _describe, _rebuild
from gradsharding.errors import MemberRemoved
from gradsharding.training import Site, federate


@pytest.fixture
def record(tmp_path, monkeypatch):
    monkeypatch.setenv(FAILURE_VARIABLE, str(tmp_path / "failure"))
    return tmp_path / "failure"


@pytest.mark.parametrize(
    "call", [lambda: Site(Counter(), overlap_share=2), lambda: federate(Counter(), steps=1)]
)
def test_invalid_argument_is_recorded(record, call):
    with pytest.raises((TypeError, ValueError)) as caught:
        call()
    assert read_failure(record) == (Cause.INVALID, str(caught.value))


def test_other_ranks_do_not_take_a_replacement_for_a_removal():
    """Every rank writes the record, and a removal would end the Job."""
    assert _rebuild(_describe(MemberRemoved("revoked", "replaced"))).cause == "replaced"


def test_revocation_is_recorded_but_not_the_scripts_own_error(record, start_series):
    series = start_series(Counter(), ["north"], 1)
    with pytest.raises(ValueError), Site(Counter(), **series.arguments("north")):
        raise ValueError
    assert read_failure(record) is None
    series.revoke("north")
    with pytest.raises(MemberRemoved), Site(Counter(), **series.arguments("north")) as site:
        next(site.rounds())
    assert read_failure(record).cause is Cause.REPLACED

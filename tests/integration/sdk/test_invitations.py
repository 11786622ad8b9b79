"""``sdk.invite``, with a real store."""

import pytest

from gradsharding import sdk
from gradsharding._shared.documents.invitation import read_urls
from gradsharding.client import Federation, MemberRemoved


@pytest.fixture
def resource(series_resource, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    del series_resource["spec"]["template"]["updates"]["maxCount"]
    series_resource["spec"]["members"] = [{"name": "north"}]
    return series_resource


def test_invitation_works_until_it_is_replaced(resource, tmp_path):
    first = sdk.invite(resource, "north", hours=1)
    assert (first.file, first.replaced, first.warnings) == (None, 0, ())
    assert first.expires == first.invitation.expires
    assert first.invitation.token not in repr(first)
    with Federation(urls=first.invitation) as site:
        assert site.poll() is None  # the series has not started
        second = sdk.invite(resource, "north", output=tmp_path / "north.json", replace=True)
        assert (read_urls(second.file), second.replaced) == (second.invitation, 1)
        with pytest.raises(MemberRemoved, match="replaced"):
            site.poll()


@pytest.mark.parametrize(
    ("member", "options", "named"),
    [
        ("west", {}, "'west'"),
        ("north", {"hours": "1"}, "^hours"),
        ("north", {"output": 7}, "7"),
        ("north", {"hours": 0.001}, "0.001"),
    ],
)
def test_invalid_argument_issues_nothing(resource, bucket, member, options, named):
    with pytest.raises(sdk.UsageError, match=named):
        sdk.invite(resource, member, **options)
    assert list(bucket.list("")) == []


def test_lifetime_must_outlast_the_search_of_an_idle_runner(resource):
    resource["spec"]["suspend"] = True
    with pytest.raises(sdk.UsageError, match=r"0\.005"):
        sdk.invite(resource, "north", hours=0.005)
    assert sdk.invite(resource, "north", hours=0.01).replaced == 0

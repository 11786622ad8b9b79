"""A site asks for the pointer only if it has changed."""

import time
from email.utils import formatdate

import pytest
from support.access_world import large

from gradsharding._shared.store.wire.response import Response
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._site.federation.access.base import SeriesAccess
from gradsharding._site.federation.last_wait import LastWait
from gradsharding.client import Store
from gradsharding.errors import ResourceError, StoreRefused

UNCHANGED = Response(304, {}, b"")
MISSING = Response(404, {}, b"<Error><Code>NoSuchKey</Code></Error>")


class ScriptedStore(Store):
    def __init__(self, responses):
        policy = RetryPolicy(pause=0)
        super().__init__("http://store.invalid", "federation", "key", "secret", retry_policy=policy)
        self.responses = list(responses)
        self.conditions = []

    def _send(self, request, *_):
        self.conditions.append(request.headers.get("If-None-Match"))
        return self.responses.pop(0)


def site_receiving(*responses):
    return SeriesAccess(ScriptedStore(responses), "pointer.json", "a", LastWait())


def sent(number, etag=None):
    headers = {"ETag": etag} if etag else {}
    return Response(200, headers, large(number).to_json())


@pytest.mark.parametrize(
    ("etag", "unchanged"),
    [('"1"', UNCHANGED), ('W/"1"', UNCHANGED), ('"1"', sent(1, '"1"')), (None, sent(1))],
    ids=["s3", "weak-etag", "condition-ignored", "no-etag"],
)
def test_site_follows_the_pointer(etag, unchanged):
    site = site_receiving(sent(1, etag), unchanged, sent(2, '"2"'), UNCHANGED)
    assert [site.read_pointer().round for _ in range(4)] == [1, 1, 2, 2]
    assert site.store.conditions == [None, etag, etag, '"2"']


def test_unchanged_pointer_updates_the_estimate_of_the_clock():
    tomorrow = time.time() + 86_400
    site = site_receiving(
        sent(1, '"1"'), Response(304, {"Date": formatdate(tomorrow, usegmt=True)}, b"")
    )
    site.read_pointer()
    assert site.estimate.seconds_past(tomorrow - 3600) < 0
    site.read_pointer()
    assert site.estimate.seconds_past(tomorrow - 3600) > 0


def test_deleted_pointer_is_not_served_from_the_cache():
    site = site_receiving(sent(1, '"1"'), *[MISSING] * 3)
    site.read_pointer()
    assert site.read_pointer() is None


def test_single_polls_keep_the_last_pointer_until_its_absence_has_lasted():
    site = site_receiving(sent(1, '"1"'), MISSING, UNCHANGED, *[MISSING] * 3)
    found = [site.read_pointer(until=0.0) is not None for _ in range(6)]
    assert found == [True] * 5 + [False]


def test_series_that_has_not_started_takes_one_request():
    assert site_receiving(MISSING).read_pointer() is None


def test_damaged_response_is_not_cached():
    site = site_receiving(Response(200, {"ETag": '"1"'}, b"{"), sent(1, '"1"'))
    with pytest.raises(ResourceError):
        site.read_pointer()
    assert site.read_pointer().round == 1
    assert site.store.conditions == [None, None]


def test_304_without_a_condition_is_an_error():
    with pytest.raises(StoreRefused, match="304"):
        site_receiving(UNCHANGED).read_pointer()

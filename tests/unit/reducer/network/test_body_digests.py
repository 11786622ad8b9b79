"""An upload is hashed while it is sent, and its digests cover the body exactly once."""

import hashlib
import random
import threading
import time
from contextlib import closing

import pytest
from support.reducer.object_server import ObjectServer, error, reset

from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.digests import BodyDigests
from gradsharding_reducer.network.s3_client import Channel, RetryPolicy
from gradsharding_reducer.task import UrlKind

WAIT = 30


@pytest.fixture
def body():
    """Several slices, of which the last is short."""
    return random.Random(0).randbytes(2_500_001)


def put(server, body, digests):
    allowed = AllowedOrigins((server.origin,))
    policy = RetryPolicy(first_delay=0.01)
    with closing(Channel(allowed, Cancellation(), time.monotonic() + 600, policy)) as channel:
        return channel.put(server.url("part"), UrlKind.PART, body, digests)


def slow_down(handler):
    error(handler, 503, "SlowDown")


@pytest.mark.parametrize("sent", [[], [3], [3, 6, 3, 6, 9], [9, 3]])
def test_digests_do_not_depend_on_how_much_was_sent(sent):
    body = b"123456789"
    digests = BodyDigests(body)
    for end in sent:
        digests.advance(end)
    assert digests.md5() == hashlib.md5(body).digest()
    assert digests.sha256() == hashlib.sha256(body).digest()


@pytest.mark.parametrize("fault", [None, reset, slow_down])
def test_digests_are_those_of_the_stored_part(body, fault):
    digests = BodyDigests(body)
    with ObjectServer(lambda method, path, nth: fault if nth == 1 else None) as server:
        etag = put(server, body, digests)
    assert server.objects["part"] == body
    assert digests.md5().hex() == etag
    assert digests.sha256() == hashlib.sha256(body).digest()


def test_hashing_overlaps_sending(body):
    has_begun = threading.Event()
    ends = []

    class Observed(BodyDigests):
        def advance(self, end):
            assert has_begun.wait(WAIT)
            ends.append(end)
            super().advance(end)

    with ObjectServer(lambda method, path, nth: has_begun.set()) as server:
        put(server, body, Observed(body))
    assert ends[0] < len(body)

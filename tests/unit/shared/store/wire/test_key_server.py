"""MinIO's responses while its key server fails are retried, and their cause is named."""

import time
from contextlib import closing
from dataclasses import replace

import pytest
from support.scripted_server import Reply, refusal, serving

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.client import RetryPolicy
from gradsharding.errors import StoreUnreachable
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.invocation.failures import StoreFailure
from gradsharding_reducer.network import s3_client
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.responses import Request
from gradsharding_reducer.task import UrlKind

MD5 = "5d41402abc4b2a76b9719d911017c592"
ENCRYPTED = "20000f00" + "db2d90a7" * 11
MISMATCH = refusal("PreconditionFailed", 412, ETag=f'"{ENCRYPTED}"')
FAILURES = [
    (MISMATCH, "encrypted ETag"),
    (refusal("kms:DecryptionFailed", 500), "kms:DecryptionFailed"),
]


def connect(endpoint):
    policy = RetryPolicy(tries=2, pause=0.001)
    return S3Bucket.connect(endpoint, "bucket", "us-east-1", static("K", "S"), retry_policy=policy)


def found(etag):
    return Reply(200, b"body", {"ETag": f'"{etag}"'})


def test_encrypted_etag_is_requested_again():
    replies = [found(ENCRYPTED), found(MD5)]
    with serving(lambda _: replies.pop(0)) as (endpoint, _):
        assert connect(endpoint).etag("a") == MD5


def test_other_etag_of_the_same_length_is_accepted():
    sha384 = "38b060a7" * 12
    with serving(lambda _: found(sha384)) as (endpoint, _):
        assert connect(endpoint).etag("a") == sha384


def test_own_write_is_recognized_after_a_response_with_an_encrypted_etag():
    replies = [found(ENCRYPTED), refusal("PreconditionFailed", 412), found(MD5)]
    with serving(lambda _: replies.pop(0)) as (endpoint, _):
        assert connect(endpoint).put_new("a", b"body")


@pytest.mark.parametrize(("reply", "cause"), FAILURES)
def test_coordinator_does_not_take_an_update_for_overwritten(reply, cause):
    with serving(lambda _: reply) as (endpoint, _), pytest.raises(StoreUnreachable, match=cause):
        connect(endpoint).read("a", 0, 4, MD5)


@pytest.mark.parametrize(("reply", "cause"), FAILURES)
def test_reducer_does_not_take_an_update_for_overwritten(reply, cause):
    policy = replace(s3_client.RetryPolicy(), tries=2, first_delay=0.001)
    with serving(lambda _: reply) as (endpoint, requests):
        allowed = AllowedOrigins((endpoint,))
        channel = s3_client.Channel(allowed, Cancellation(), time.monotonic() + 600, policy)
        request = Request("GET", f"{endpoint}/bucket/a", UrlKind.SOURCE, 0)
        with closing(channel), pytest.raises(StoreFailure, match=cause):
            channel.send(request, 206, lambda response: response.read())
    assert len(requests) == 2

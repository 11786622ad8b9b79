"""A store can report a temporary error after it has sent the status 200."""

from contextlib import contextmanager
from itertools import chain, repeat

import pytest
from support.scripted_server import Reply, refusal, serving

from gradsharding._shared.store import Completion
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._site.transport.connection.operations import MAY_REPEAT_COMPLETE
from gradsharding.errors import StoreRefused, StoreUnreachable

MINIO_CODES = [
    "SlowDownWrite",
    "SlowDownRead",
    "RequestTimeout",
    "ClientDisconnected",
    "ServerBusy",
    "TooManyRequests",
    "XMinioBackendDown",
    "XMinioBucketMetadataNotInitialized",
    "XMinioIAMNotInitialized",
    "XMinioServerNotInitialized",
]


def deletion(*codes):
    errors = "".join(f"<Error><Key>k</Key><Code>{code}</Code></Error>" for code in codes)
    return Reply(200, f"<DeleteResult>{errors}</DeleteResult>".encode())


@contextmanager
def receiving(*replies):
    """Yield a bucket that receives these replies in turn, and its requests. The last one repeats."""
    script = chain(replies, repeat(replies[-1]))
    with serving(lambda _request: next(script)) as (endpoint, requests):
        keys = static("KEY", "SECRET")
        policy = RetryPolicy(pause=0)
        yield S3Bucket.connect(endpoint, "bucket", "us-east-1", keys, retry_policy=policy), requests


@pytest.mark.parametrize("code", [*MINIO_CODES, "NoSuchBucket"])
def test_deletion_is_repeated(code):
    with receiving(deletion(code, code), deletion()) as (bucket, requests):
        bucket.delete(["k", "l"])
    assert len(requests) == 2


@pytest.mark.parametrize("reply", [deletion("SlowDownWrite"), refusal("SlowDownWrite", 200)])
def test_deletion_that_keeps_failing_is_an_outage(reply):
    with receiving(reply) as (bucket, _), pytest.raises(StoreUnreachable, match="SlowDownWrite"):
        bucket.delete(["k"])


def test_denied_key_is_final_among_temporary_errors():
    reply = deletion("SlowDownWrite", "AccessDenied")
    with receiving(reply) as (bucket, requests), pytest.raises(StoreRefused) as caught:
        bucket.delete(["k", "l"])
    assert (caught.value.code, len(requests)) == ("AccessDenied", 1)


@pytest.mark.parametrize("code", MINIO_CODES)
def test_completion_may_be_repeated(code):
    assert code in MAY_REPEAT_COMPLETE
    with receiving(refusal(code, 200)) as (bucket, _):
        assert bucket.complete_upload("k", "u", {1: "e"}) is Completion.UNCLEAR

"""Each kind of upload request on a real store, which verifies signatures, behind the rules of AWS.

The unit test of the same name has the other providers and faults.
"""

from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.sharded_folders import metadata_in
from support.strict_s3 import AWS, AWS_KMS, Fault, StrictS3
from support.upload_client import (
    Client,
    Interrupted,
    abort_uploads,
    damage_first_put,
    interrupt,
    is_a,
    with_rule,
)

from gradsharding.client import RetryPolicy, Store
from gradsharding.errors import StoreRefused

PART = 5 << 20
SMALL = 4000
TWO_PARTS = PART + 4000
QUICK = RetryPolicy(tries=3, pause=0.01)

both_clients = pytest.mark.parametrize("urls", [False, True], ids=["credentials", "urls"])


@pytest.fixture
def connect(seaweedfs, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    bucket = seaweedfs.create_bucket("clients")
    credentials = (seaweedfs.access_key, seaweedfs.secret_key)
    with ExitStack() as stack:

        def make(profile, size, *, urls):
            front = StrictS3(seaweedfs.endpoint, profile, secret_key=seaweedfs.secret_key)
            stack.enter_context(front)
            store = Store(front.endpoint, "clients", *credentials, retry_policy=QUICK)
            client = Client(front, store, bucket, tmp_path, urls=urls, part_bytes=PART)
            client.write(size)
            stack.callback(abort_uploads, bucket, client.key)
            return client

        yield make


@both_clients
def test_interrupted_upload_resumes_and_is_idempotent(connect, urls):
    client = connect(AWS_KMS, TWO_PARTS, urls=urls)
    with pytest.raises(Interrupted):
        client.upload(progress=interrupt)
    fault = client.front.inject(Fault.LOSE_RESPONSE, is_a("CompleteMultipartUpload"))
    done = client.upload()
    assert fault.hits == 1
    assert done.bytes_sent == done.bytes - PART
    assert client.is_intact()
    assert client.upload() == replace(done, bytes_sent=0)


def test_damaged_part_is_resent_and_conflicted_upload_is_aborted(connect):
    client = connect(AWS, TWO_PARTS, urls=False)
    client.front.inject(Fault.FLIP_BIT, lambda request: request.query.get("partNumber") == "2")
    client.front.inject(Fault.COMPLETE_CONFLICT)
    client.upload()
    assert [part.status for part in client.requests("UploadPart")] == [200, 400, 200, 200, 200]
    assert client.bucket.list_uploads(client.key) == []
    assert client.is_intact()


@both_clients
def test_damaged_put_is_repaired_and_then_replaced_only_on_request(connect, urls):
    client = connect(with_rule(AWS, damage_first_put()), SMALL, urls=urls)
    fault = client.front.inject(Fault.LOSE_RESPONSE, is_a("PutObject"))
    client.upload()
    assert fault.hits == 1
    assert client.is_intact()
    client.flip(-1)
    with pytest.raises(StoreRefused) as caught:
        client.upload()
    assert caught.value.code == "KeyExists"
    client.upload(replace=True)
    assert client.is_intact()


def test_emptied_update_is_replaced_by_next_call(connect):
    client = connect(AWS, SMALL, urls=True)
    client.front.inject(Fault.FLIP_BIT, is_a("PutObject"), count=None)
    with pytest.raises(StoreRefused, match="emptied"):
        client.upload()
    assert client.stored() == b""
    client.front.reset()
    client.upload()
    assert client.is_intact()


def test_url_multipart_upload_adds_the_weight_to_the_header(connect):
    client = connect(AWS, SMALL, urls=True)
    values = {"w": np.random.default_rng(1).integers(0, 256, TWO_PARTS, np.uint8)}
    safetensors.numpy.save_file(values, client.file)
    client.upload(num_examples=3)
    assert len(client.requests("UploadPart")) == 2
    assert metadata_in(client.stored())["num_examples"] == "3"
    np.testing.assert_equal(safetensors.numpy.load(client.stored()), values)
    assert client.upload(num_examples=3).bytes_sent == 0

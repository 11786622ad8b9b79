"""A real store tells whether the keys of a stored URL still work."""

from datetime import timedelta

import pytest

from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket

KEY = "a folder/ü+.json"


@pytest.mark.parametrize("public_endpoint", [None, "https://public.test:8443"])
def test_url_is_rejected_only_if_its_keys_are_gone(seaweedfs, public_endpoint):
    name = "old-public-urls" if public_endpoint else "old-urls"
    seaweedfs.create_bucket(name)

    def connect(access_key=seaweedfs.access_key, secret_key=seaweedfs.secret_key):
        keys = static(access_key, secret_key)
        return S3Bucket.connect(seaweedfs.endpoint, name, "us-east-1", keys)

    def url_from(bucket):
        public = bucket.reached_at(public_endpoint or seaweedfs.endpoint)
        return public.presign("GET", KEY, timedelta(hours=1), {})

    current = connect()
    current.put(KEY, b"{}")
    assert not current.rejects_url(KEY, url_from(current))
    assert not connect(access_key="next").rejects_url(KEY, url_from(current))
    assert current.rejects_url(KEY, url_from(connect(secret_key="replaced")))
    assert current.rejects_url(KEY, url_from(connect(access_key="deleted")))

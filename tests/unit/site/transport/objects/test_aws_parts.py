"""Uploads to AWS have fewer parts. Its addresses only choose sizes here, and get no request."""

from dataclasses import replace
from datetime import timedelta

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.strict_s3 import AWS, AWS_KMS
from support.strict_s3.memory import StrictMemoryS3
from support.sweeps import soak
from support.upload_client import Interrupted, interrupt

from gradsharding._coordinator.members.grants import multipart_bytes
from gradsharding._coordinator.members.update_urls import part_layout
from gradsharding._coordinator.planning.estimates.cost import of_updates
from gradsharding._shared.transfer_sizes import PART_BYTES, part_size
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import Store, UrlAccess, upload

MIB = 1 << 20
KEY = "1/a.safetensors"
S3 = "https://s3.eu-central-1.amazonaws.com"


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch):
    for name in ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def front(request):
    profile = getattr(request, "param", AWS)
    with MemoryStore() as memory, StrictMemoryS3(memory.bucket("clients"), profile) as front:
        yield front


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    """Write the smallest update whose parts differ: 17 MiB on AWS, and 16 MiB elsewhere."""
    path = tmp_path_factory.mktemp("parts") / "update.safetensors"
    values = np.arange(32 * MIB, dtype=np.int32)
    safetensors.numpy.save_file({"w": values}, path, metadata={"num_examples": "7"})
    yield path
    path.unlink()


def store_at(endpoint, kind=Store):
    return kind(endpoint, "clients", "access", "secret")


def part_mib(access, mib, requested=PART_BYTES):
    return access.cut(KEY, mib * MIB, requested)[0] / MIB


def issue(front, model_mib):
    request = UrlRequest([(None, "clients", "1/")], [], up_to=multipart_bytes(model_mib * MIB))
    return Issuer(store_at(front.endpoint), timedelta(hours=1)).issue("a", request)


def as_if_from_aws(urls, **changes):
    (update,) = urls.updates
    multipart = replace(update.multipart, complete=f"{S3}/clients/{KEY}", **changes)
    return UrlAccess(replace(urls, updates=(replace(update, multipart=multipart),)), "clients")


class StoreWithAwsParts(Store):
    def cut(self, key, size, part_bytes):
        return store_at(S3).cut(key, size, part_bytes)


class UrlsWithAwsParts(UrlAccess):
    def cut(self, key, size, part_bytes):
        return as_if_from_aws(self.urls).cut(key, size, part_bytes)


@pytest.mark.parametrize(
    ("mib", "on_aws", "elsewhere"),
    [
        (45, 16, 16),
        (256, 32, 16),
        (512, 64, 16),
        (1024, 64, 32),
        (5120, 64, 64),
        (100_000, 100, 100),
    ],
)
def test_aws_gets_eight_parts_within_the_bounds(mib, on_aws, elsewhere):
    assert part_mib(store_at(S3), mib) == on_aws
    assert part_mib(store_at("https://minio.example"), mib) == elsewhere
    assert part_mib(store_at("https://minio.us-east-1.elb.amazonaws.com"), mib) == elsewhere


@pytest.mark.parametrize("proxy", ["http://127.0.0.1:9", "socks5://127.0.0.1:9"])
def test_proxy_keeps_the_smaller_parts_unless_it_is_bypassed(monkeypatch, proxy):
    monkeypatch.setenv("HTTPS_PROXY", proxy)
    assert part_mib(store_at(S3), 512) == 16
    monkeypatch.setenv("NO_PROXY", ".amazonaws.com")
    assert part_mib(store_at(S3), 512) == 64


def test_requested_size_is_kept():
    assert part_mib(store_at(S3), 512, requested=16 * MIB) == 16


def test_invited_site_uses_fewer_of_its_urls_within_the_series_limit(front):
    urls = issue(front, 512)
    assert part_mib(UrlAccess(urls, "clients"), 512) == 16
    assert part_mib(as_if_from_aws(urls), 512) == 64
    part_bytes, count = part_layout(multipart_bytes(512 * MIB), max_request_bytes=10 * MIB)
    assert part_mib(as_if_from_aws(urls, part_bytes=part_bytes, parts=("",) * count), 512) == 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("front", "has_credentials"),
    [(AWS, True), (AWS, False), soak(AWS_KMS, True), soak(AWS_KMS, False)],
    indirect=["front"],
)
def test_upload_that_began_in_smaller_parts_resumes(front, file, has_credentials):
    earlier = store_at(front.endpoint)
    later = store_at(front.endpoint, StoreWithAwsParts)
    if not has_credentials:
        urls = issue(front, 129)
        earlier = UrlAccess(urls, "clients")
        later = UrlsWithAwsParts(urls, "clients")
    assert later.cut(KEY, file.stat().st_size, PART_BYTES)[0] == 17 * MIB

    with pytest.raises(Interrupted):
        upload(file, earlier, KEY, parallel=1, progress=interrupt)
    done = upload(file, later, KEY)

    assert done.bytes_sent == done.bytes - part_size(done.bytes)
    again = upload(file, store_at(front.endpoint, StoreWithAwsParts), KEY)
    assert (again.etag, again.bytes_sent) == (done.etag, 0)


@pytest.mark.slow
def test_upload_in_aws_parts_resumes_and_matches_the_estimate(front, file):
    def interrupt_after_a_part(done, _total):
        if done >= 17 * MIB:
            raise Interrupted

    store = store_at(front.endpoint, StoreWithAwsParts)
    with pytest.raises(Interrupted):
        upload(file, store, KEY, parallel=1, progress=interrupt_after_a_part)
    done = upload(file, store, KEY)

    assert done.bytes_sent == done.bytes - 17 * MIB
    assert done.etag.endswith("-8")
    assert of_updates(done.bytes, clients=1, is_on_aws=True).puts == 8 + 3

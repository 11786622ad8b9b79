"""Transfers in grown parts and ranges: their number, their estimate, and what a break costs."""

from collections import Counter
from datetime import timedelta

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.scripted_server import Reply, serving
from support.strict_s3 import LENIENT
from support.strict_s3.memory import StrictMemoryS3
from support.upload_client import Interrupted, interrupt

from gradsharding import transfer_sizes
from gradsharding.client import RetryPolicy, Store, UrlAccess, download, upload
from gradsharding.client.issuing import Issuer, UrlRequest
from gradsharding.client.transfer.options import DownloadOptions
from gradsharding.client.transfer.receiving import PartialDownload, Source
from gradsharding.errors import StoreUnreachable
from gradsharding.planning.estimates.cost import of_readers, of_updates

MIB = 1 << 20
KEY = "1/a.safetensors"
QUICK = RetryPolicy(tries=2, pause=0.001)
PRICED_AS_PUT = (
    "ListMultipartUploads",
    "CreateMultipartUpload",
    "UploadPart",
    "CompleteMultipartUpload",
    "PutObject",
)


@pytest.fixture(autouse=True)
def _two_requests(monkeypatch):
    """Scale the rule, so that a file of 34 MiB has parts of 18 MiB and ranges of 24 MiB."""
    monkeypatch.setattr(transfer_sizes, "_REQUESTS", 2)


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    path = tmp_path_factory.mktemp("sizes") / "update.safetensors"
    values = np.arange(34 * MIB // 4, dtype=np.int32)
    safetensors.numpy.save_file({"w": values}, path, metadata={"num_examples": "7"})
    return path


@pytest.fixture
def front():
    with MemoryStore() as memory, StrictMemoryS3(memory.bucket("clients"), LENIENT) as front:
        yield front


@pytest.fixture
def store(front):
    return Store(front.endpoint, "clients", "access", "secret", retry_policy=QUICK)


def counted(front):
    counts = Counter(request.operation for request in front.requests)
    front.reset()
    return counts


@pytest.mark.parametrize("has_credentials", [True, False])
def test_estimate_equals_the_counted_requests(front, store, file, tmp_path, has_credentials):
    size = file.stat().st_size
    access = store
    if not has_credentials:
        plan = UrlRequest([(None, "clients", "1/")], [], up_to=size + MIB)
        access = UrlAccess(Issuer(store, timedelta(hours=1)).issue("a", plan), "clients")
    upload(file, access, KEY)
    counts = counted(front)
    assert counts["UploadPart"] == 2
    puts = sum(counts[operation] for operation in (*PRICED_AS_PUT, "ListParts"))
    assert puts == of_updates(size, clients=1).puts

    download(store, KEY, tmp_path / "model")
    ranges = [request for request in front.requests if request.headers["If-Match"]]
    assert len(ranges) == of_readers(1, size) == 2
    assert (tmp_path / "model").read_bytes() == file.read_bytes()


def test_upload_of_an_earlier_release_is_recognized_without_reading_it(front, store, file):
    first = upload(file, store, KEY, part_bytes=16 * MIB)
    assert counted(front)["UploadPart"] == 3
    again = upload(file, store, KEY)
    assert (again.etag, again.bytes_sent) == (first.etag, 0)
    assert counted(front) == {"HeadObject": 1}


def test_upload_that_was_begun_in_other_parts_starts_again(store, file):
    with pytest.raises(Interrupted):
        upload(file, store, KEY, part_bytes=16 * MIB, parallel=1, progress=interrupt)
    done = upload(file, store, KEY)
    assert (done.bytes_sent, done.etag[-2:]) == (done.bytes, "-2")


def test_long_part_reports_progress_before_it_is_stored(store, file):
    reported = []
    upload(file, store, KEY, parallel=1, progress=lambda done, _total: reported.append(done))
    assert reported[:2] == [16 * MIB, 18 * MIB]
    assert reported == sorted(reported)


@pytest.mark.parametrize("first", [{}, {"piece_bytes": 8 * MIB}], ids=["current", "earlier"])
def test_download_resumes_inside_a_range(store, file, tmp_path, first):
    def stop(done, _total):
        if done:
            raise Interrupted

    upload(file, store, KEY)
    with pytest.raises(Interrupted):
        download(store, KEY, tmp_path / "model", parallel=1, progress=stop, **first)
    done = download(store, KEY, tmp_path / "model")
    assert done.bytes_received == done.bytes - 8 * MIB
    assert (tmp_path / "model").read_bytes() == file.read_bytes()


def download_with_breaks(body, path, bytes_per_attempt):
    def respond(request):
        first, last = map(int, request.headers["Range"].removeprefix("bytes=").split("-"))
        headers = {
            "Content-Range": f"bytes {first}-{last}/{len(body)}",
            "Content-Length": str(last + 1 - first),
            "Connection": "close",
        }
        return Reply(206, body[first : last + 1][:bytes_per_attempt], headers)

    with serving(respond) as (endpoint, _):
        store = Store(endpoint, "clients", "access", "secret", retry_policy=QUICK)
        transfer = PartialDownload(store, Source(KEY, len(body), "e"), path, DownloadOptions())
        transfer.run()
    transfer.finish()


def test_only_breaks_without_progress_use_up_the_attempts(file, tmp_path):
    body = file.read_bytes()
    download_with_breaks(body, tmp_path / "model", 9 * MIB)
    assert (tmp_path / "model").read_bytes() == body
    with pytest.raises(StoreUnreachable):
        download_with_breaks(body, tmp_path / "other", 1000)

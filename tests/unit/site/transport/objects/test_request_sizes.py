"""Transfers in grown parts and ranges: their number, their estimate, and what a break costs."""

import filecmp
import threading
from collections import Counter
from datetime import timedelta
from math import ceil

import numpy as np
import pytest
import safetensors.numpy
from support.e2e.waiting import wait_for
from support.memory_store import MemoryStore
from support.scripted_server import Reply, serving
from support.strict_s3 import LENIENT
from support.strict_s3.memory import StrictMemoryS3
from support.sweeps import soak
from support.upload_client import Interrupted, interrupt

from gradsharding._coordinator.planning.estimates.cost import of_readers, of_updates
from gradsharding._shared.transfer_sizes import Default, range_size
from gradsharding._site.transport.connection.parallel import is_cancelled, run_all
from gradsharding._site.transport.objects.options import DownloadOptions
from gradsharding._site.transport.objects.receiving import PartialDownload, Source
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import RetryPolicy, Store, UrlAccess, download, upload
from gradsharding.errors import StoreUnreachable

MIB = 1 << 20
GROWN_PART = 18 * MIB
SMALL_PIECE = Default(256 << 10)
"""Scales the rule, so that a range of the file has five pieces."""
KEY = "1/a.safetensors"
QUICK = RetryPolicy(tries=2, pause=0.001)
PRICED_AS_PUT = (
    "ListMultipartUploads",
    "CreateMultipartUpload",
    "UploadPart",
    "CompleteMultipartUpload",
    "PutObject",
)


def write_update(path, mib):
    values = np.arange(mib * MIB // 4, dtype=np.int32)
    safetensors.numpy.save_file({"w": values}, path, metadata={"num_examples": "7"})
    return path


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    return write_update(tmp_path_factory.mktemp("sizes") / "update.safetensors", 34)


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


@pytest.mark.parametrize(
    ("mib", "has_credentials"), [(34, True), (34, False), soak(530, True), soak(530, False)]
)
def test_estimate_equals_the_counted_requests(front, store, tmp_path, mib, has_credentials):
    file = write_update(tmp_path / "update.safetensors", mib)
    size = file.stat().st_size
    access = store
    if not has_credentials:
        plan = UrlRequest([(None, "clients", "1/")], [], up_to=size + MIB)
        access = UrlAccess(Issuer(store, timedelta(hours=1)).issue("a", plan), "clients")
    upload(file, access, KEY)
    counts = counted(front)
    puts = sum(counts[operation] for operation in (*PRICED_AS_PUT, "ListParts"))
    assert puts == of_updates(size, clients=1).puts

    download(store, KEY, tmp_path / "model")
    ranges = [request for request in front.requests if request.headers["If-Match"]]
    assert len(ranges) == of_readers(1, size)
    assert filecmp.cmp(tmp_path / "model", file, shallow=False)


def test_upload_of_an_earlier_release_is_recognized_without_reading_it(front, store, file):
    first = upload(file, store, KEY, part_bytes=16 * MIB)
    assert counted(front)["UploadPart"] == 3
    upgraded = Store(front.endpoint, "clients", "access", "secret")  # It remembers no missing key.
    again = upload(file, upgraded, KEY, part_bytes=GROWN_PART)
    assert (again.etag, again.bytes_sent) == (first.etag, 0)
    assert counted(front) == {"HeadObject": 1}


def test_upload_that_was_begun_in_other_parts_starts_again(store, file):
    with pytest.raises(Interrupted):
        upload(file, store, KEY, part_bytes=16 * MIB, parallel=1, progress=interrupt)
    done = upload(file, store, KEY, part_bytes=GROWN_PART)
    assert (done.bytes_sent, done.etag[-2:]) == (done.bytes, "-2")


def test_long_part_reports_progress_before_it_is_stored(store, file):
    reported = []
    upload(
        file,
        store,
        KEY,
        part_bytes=GROWN_PART,
        parallel=1,
        progress=lambda done, _total: reported.append(done),
    )
    assert reported[:2] == [16 * MIB, 18 * MIB]
    assert reported == sorted(reported)


@pytest.mark.parametrize("first", [SMALL_PIECE, int(SMALL_PIECE)], ids=["current", "earlier"])
def test_download_resumes_inside_a_range(front, store, file, tmp_path, first):
    def stop(done, _total):
        if done:
            raise Interrupted

    upload(file, store, KEY)
    with pytest.raises(Interrupted):
        download(store, KEY, tmp_path / "model", parallel=1, progress=stop, piece_bytes=first)
    front.reset()
    done = download(store, KEY, tmp_path / "model", piece_bytes=SMALL_PIECE)
    assert done.bytes_received == done.bytes - SMALL_PIECE
    ranges = [request for request in front.requests if request.headers["If-Match"]]
    assert len(ranges) == ceil(done.bytes_received / range_size(done.bytes, SMALL_PIECE)) == 28
    assert (tmp_path / "model").read_bytes() == file.read_bytes()


def test_long_part_is_abandoned_once_another_has_failed(store, file):
    def fail_or_wait(item):
        if item == "failing":
            assert started.wait(30)
            raise Interrupted
        started.set()
        wait_for("the cancellation", is_cancelled, 30)
        upload(file, store, KEY, part_bytes=64 * MIB)

    started = threading.Event()
    with pytest.raises(Interrupted):
        run_all(fail_or_wait, ["long", "failing"], 2)
    assert store.head(KEY) is None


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
        options = DownloadOptions(piece_bytes=len(body))
        transfer = PartialDownload(store, Source(KEY, len(body), "e"), path, options)
        transfer.run()
    transfer.finish()


def test_only_breaks_without_progress_use_up_the_attempts(file, tmp_path):
    body = file.read_bytes()
    download_with_breaks(body, tmp_path / "model", 9 * MIB)
    assert (tmp_path / "model").read_bytes() == body
    with pytest.raises(StoreUnreachable):
        download_with_breaks(body, tmp_path / "other", 1000)

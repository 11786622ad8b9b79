"""An invited site learns from its access document that its update is stored or rejected."""

import json
import sys
from contextlib import nullcontext

import pytest
import safetensors.numpy
from support.invited_series import InvitedSeries
from support.memory_store import MemoryStore
from support.stepped_series import HOUR, initial_tensors, noise, update_key

from gradsharding._shared.documents.invitation import Receipt
from gradsharding._shared.documents.urls import Multipart
from gradsharding.api.pointer import SeriesState
from gradsharding.client import TooLate
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason.rejection_code import OUTVOTED

CAUSE = "tensor 'b' is missing"


@pytest.fixture
def series(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with MemoryStore() as store, InvitedSeries(store.bucket("federation"), tmp_path) as series:
        yield series


def reject(series, **pointer):
    series.receipts = (Receipt(1, series.bucket.stat(update_key(1)).etag, CAUSE),)
    series.publish(deadline=1.0, **pointer)


def keeps_waiting(series, client, seconds=0.0):
    with pytest.raises(TimeoutError, match="already has an update"):
        client.wait(timeout_seconds=seconds, poll_seconds=0.02, tell=series.messages.append)


KINDS = {"plain": {"compression": None}, "compressed": {}, "late": {"max_staleness": 1}}


@pytest.mark.parametrize("kind", KINDS)
def test_running_site_is_told_once_and_a_restarted_one_replaces_its_update(series, kind):
    series.publish(deadline=1.0, **KINDS[kind])
    client = series.client()
    client.upload(initial_tensors(1), num_examples=1)
    rejected = series.bucket.get(update_key(1))
    reject(series, **KINDS[kind])
    while not series.messages:
        keeps_waiting(series, client, 0.05)
    keeps_waiting(series, client)
    assert [CAUSE in message for message in series.messages] == [True]

    restarted = series.client()
    restarted.wait(timeout_seconds=0, tell=series.messages.append)
    assert restarted.rejection == CAUSE
    assert restarted.upload(initial_tensors(2), num_examples=1).bytes_sent > 0
    assert series.bucket.get(update_key(1)) != rejected
    series.messages.clear()
    keeps_waiting(series, restarted)  # the document still has the receipt of the first update
    assert (restarted.rejection, series.messages) == (None, [])


@pytest.mark.parametrize("cause", [CAUSE, OUTVOTED])
def test_only_a_site_at_fault_is_told_to_fix_it(series, cause):
    client = series.client()
    sent = client.upload(initial_tensors(1), num_examples=1)
    series.receipts = (Receipt(1, sent.etag, cause),)
    series.renew()
    while not series.messages:
        keeps_waiting(series, client, 0.05)
    assert ("fix the cause" in series.messages[0]) == (cause == CAUSE)


def test_receipt_without_a_rejection_replaces_nothing(series):
    series.decompress()
    sent = series.client().upload(initial_tensors(1), num_examples=1)
    series.receipts = (Receipt(1, sent.etag), Receipt(7, "other", CAUSE))
    series.renew()
    restarted = series.client()
    assert restarted.upload(initial_tensors() | {"w": noise(2)}, num_examples=1).bytes_sent == 0
    assert safetensors.numpy.load(series.bucket.get(update_key(1)))["w"][0, 0] == noise(1, 1)[0, 0]


@pytest.mark.parametrize("is_closed", [False, True])
def test_site_whose_upload_is_aborted_falls_back_to_a_put_only_in_time(series, is_closed):
    bucket = series.bucket
    key = update_key(1)
    upload = bucket.create_upload(key)
    parts = tuple(bucket.presign_part(key, upload, number, HOUR) for number in range(1, 101))
    denied = bucket.presign_put(key, HOUR) + "x"
    series.multipart = Multipart(upload, 4096, parts, denied, denied)
    series.publish(compression=None)

    def abort(done, _total):
        if done and bucket.list_uploads(key):
            bucket.abort_upload(key, upload)
            if is_closed:
                series.publish(SeriesState.AGGREGATING, compression=None)

    client = series.client()
    with pytest.raises(TooLate) if is_closed else nullcontext():
        client.upload(initial_tensors(1), num_examples=1, parallel=1, progress=abort)
    assert not bucket.list_uploads(key)
    assert (bucket.stat(key) is None) == is_closed


class EndedUploads:
    """A sparse update that is too large for a single PUT, and multipart uploads that have ended."""

    def __init__(self, series):
        self.series, self.tried = series, []
        size = 6 << 30
        tensor = {"dtype": "F32", "shape": [size // 4], "data_offsets": [0, size]}
        header = json.dumps({"__metadata__": {"num_examples": "1"}, "w": tensor}).encode()
        with series.model.open("wb") as file:
            file.write(len(header).to_bytes(8, "little") + header)
            file.truncate(8 + len(header) + size)
        self.issue("upload-1")

    def issue(self, upload):
        ended = self.series.bucket.presign_get(upload, None, HOUR)  # answers 404
        self.series.multipart = Multipart(upload, 4 << 30, (ended, ended), ended, ended)
        self.series.publish(compression=None, validation=None)

    def upload(self, *steps):
        """Upload, and run one step at every third read of the document after the first attempt."""
        left, reads = list(steps), []

        def before(_, key):
            if key.startswith("upload-"):
                self.tried.append(key)
            elif key == self.series.document_key and self.tried:
                reads.append(key)
                if len(reads) % 3 == 0 and left:
                    left.pop(0)()

        client = self.series.client()
        client.wait(poll_seconds=0.01, tell=self.series.messages.append)
        self.series.bucket.store.before = before
        with pytest.warns(ModelWarning):  # it has other tensors than the model
            sent = client.upload(self.series.model)
        assert not left
        return sent

    def confirm(self):
        self.series.receipts = (Receipt(1, "etag"),)
        self.series.renew()


needs_sparse_files = pytest.mark.skipif(sys.platform == "win32", reason="needs sparse files")


@needs_sparse_files
def test_ended_upload_counts_as_delivered_once_the_runner_confirms_it(series):
    ended = EndedUploads(series)
    assert ended.upload(ended.confirm).bytes_sent == 0
    assert ended.tried == ["upload-1"]


@needs_sparse_files
def test_ended_upload_is_repeated_once_the_runner_reissues_it(series):
    ended = EndedUploads(series)
    ended.upload(lambda: ended.issue("upload-2"), lambda: None, ended.confirm)
    assert ended.tried == ["upload-1", "upload-2"]


@needs_sparse_files
@pytest.mark.parametrize("receipts", [(), (Receipt(1, "earlier", CAUSE),)])
def test_ended_upload_is_never_reported_without_confirmation(series, receipts):
    series.receipts = receipts
    ended = EndedUploads(series)
    with pytest.raises(TooLate, match="may have counted"):
        ended.upload(lambda: series.publish(SeriesState.AGGREGATING))


@needs_sparse_files
def test_confirmed_upload_is_delivered_although_its_round_has_closed(series):
    def confirm_and_close():
        series.receipts = (Receipt(1, "etag"),)
        series.publish(SeriesState.AGGREGATING)

    assert EndedUploads(series).upload(confirm_and_close).bytes_sent == 0

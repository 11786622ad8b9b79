"""An invited site that has adapted to a gateway loses the response to CompleteMultipartUpload."""

import sys
from contextlib import closing
from dataclasses import replace
from itertools import count

import numpy as np
import pytest
import safetensors.numpy
from support.invited_series import InvitedSeries
from support.limiting_gateway import Gateway
from support.memory_store import MemoryStore
from support.secure_sites import BASE, STEPS, Board
from support.stepped_series import HOUR, POINTER, initial_tensors, model_key, update_key

from gradsharding._coordinator.members.update_urls import update_urls
from gradsharding._shared.documents.invitation import parse_access
from gradsharding._shared.documents.urls import ObjectLocation
from gradsharding._shared.store.wire.response import Response
from gradsharding._site.federation.access.lost_completion import LostCompletion, PresumedComplete
from gradsharding._site.transport.connection.operations import begin_upload
from gradsharding.api.pointer import SeriesState
from gradsharding.client import Store, TooLate
from gradsharding.errors import StoreUnreachable

MIB = 1 << 20
ELEMENTS = 1_400_000
KEY = update_key(1)
UPDATE = initial_tensors() | {"w": np.arange(ELEMENTS, dtype=np.float32)}
GONE = Response(404, {}, b"<Error><Code>NoSuchUpload</Code></Error>")

# These tests aggregate in a server's thread, where the platform's own skip would be lost.
needs_reducer = pytest.mark.skipif(sys.platform == "win32", reason="needs the reducer")


class LossyGateway(Gateway):
    """Limits requests to 5 MiB, and hangs up instead of passing on a successful completion."""

    def __init__(self, bucket):
        super().__init__(bucket)
        self.limit(lambda request: request.size > 5 * MIB, 413)
        self.lost = 0
        self.on_completion = lambda: None

    def _serve(self, request, stack):
        response = super()._serve(request, stack)
        if request.operation != "CompleteMultipartUpload" or response.status != 200:
            return response
        self.lost += 1
        self.on_completion()
        return None

    def offer_fallback(self, document_key, key, prefers_one_put=True):
        """Route a member's update through this gateway, with a new upload to fall back to."""
        bucket = self.bucket
        store = Store(self.endpoint, bucket.name, "access", "secret")

        def sign(method, location, query):
            return store.presigned(method, location.key, HOUR, query)

        location = ObjectLocation(bucket.name, key)
        upload = begin_upload(store, key, {})
        offered = update_urls(
            sign, 1, location, 40 * MIB, upload, 5 * MIB, prefers_one_put=prefers_one_put
        )
        document = parse_access(bucket.get(document_key), document_key)
        others = [urls for urls in document.urls.updates if urls.key != key]
        urls = replace(document.urls, updates=(*others, offered))
        bucket.put(document_key, replace(document, urls=urls).to_json())


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with MemoryStore() as memory, LossyGateway(memory.bucket("federation")) as front:
        yield front


@pytest.fixture
def series(gateway, tmp_path):
    with InvitedSeries(gateway.bucket, tmp_path) as series:
        series.bucket.put(model_key(0), safetensors.numpy.save(UPDATE))
        series.publish(compression=None)
        gateway.offer_fallback(series.document_key, KEY)
        yield series


def deliver(series, **options):
    site = series.client()
    site.wait(poll_seconds=0.01, tell=series.messages.append)
    sent = site.upload(UPDATE, num_examples=1, **options)
    stored = safetensors.numpy.load(series.bucket.get(KEY))
    assert np.array_equal(stored["w"], UPDATE["w"])
    return sent


@pytest.mark.parametrize(("replaces", "whole_puts"), [(False, 1), (True, 2)])
def test_update_is_delivered_without_a_receipt(gateway, series, replaces, whole_puts):
    assert deliver(series, replace=replaces).unconfirmed
    assert gateway.lost == 1
    assert gateway.rejected == whole_puts
    assert any("unknown" in message for message in series.messages)


def publish_result(series, clients):
    """Aggregate the updates of these clients in a real round, and open the next one."""
    marks = {"num_examples": "1", "gradsharding.content": "Deltas"}
    for client in clients:
        series.bucket.put(update_key(1, client), safetensors.numpy.save(UPDATE, marks))
    series.close(others=0)


@needs_reducer
def test_update_that_closes_its_round_is_not_too_late(gateway, series):
    reads = count(1)

    def end_round_after_some_reads(operation, key):
        if (operation, key) == ("http GET", POINTER) and next(reads) == 3:
            publish_result(series, "a")

    def close_round():
        series.publish(SeriesState.AGGREGATING, compression=None)
        series.bucket.store.before = end_round_after_some_reads

    gateway.on_completion = close_round
    assert not deliver(series).unconfirmed
    assert gateway.lost == 1
    assert series.round == 2


@needs_reducer
def test_site_that_awaits_a_result_serves_the_round_when_it_reopens(gateway, series):
    reads = count(1)

    def reopen_and_later_give_up(operation, key):
        if (operation, key) != ("http GET", POINTER):
            return
        read = next(reads)
        if read == 3:
            series.publish(compression=None)
        elif read == 30:
            publish_result(series, "b")

    def close_round_without_update():
        series.bucket.delete([KEY])
        series.publish(SeriesState.AGGREGATING, compression=None)
        series.bucket.store.before = reopen_and_later_give_up

    gateway.on_completion = close_round_without_update
    site = series.client()
    site.wait(poll_seconds=0.01)
    with pytest.raises(TooLate):
        site.upload(UPDATE, num_examples=1)
    assert site.wait(poll_seconds=0.01).round == 1
    site.upload(UPDATE, num_examples=1)
    assert series.bucket.get(KEY) is not None


@pytest.mark.parametrize("replaces", [False, True])
@pytest.mark.parametrize(
    ("has_manifest", "outcome"), [(True, "without using"), (False, "may have counted")]
)
@needs_reducer
def test_round_that_closes_before_the_retry_of_a_completion_is_missed(
    gateway, series, replaces, has_manifest, outcome
):
    def close_round_at_completion(request):
        if request.method != "POST" or series.round > 1:
            return False
        (upload,) = series.bucket.list_uploads(KEY)
        series.bucket.abort_upload(KEY, upload)
        publish_result(series, "b")
        if not has_manifest:
            series.bucket.delete([f"{model_key(1)}.manifest.json"])
        return True

    def fail_completion(done, total):
        if done == total:
            gateway.limit(close_round_at_completion, 503)

    with pytest.raises(TooLate, match=outcome):
        deliver(series, replace=replaces, progress=fail_completion)
    assert series.bucket.get(KEY) is None


def test_reissued_upload_is_sent_again(gateway, series):
    def reissue():
        if gateway.lost == 1:
            series.bucket.delete([KEY])
            gateway.offer_fallback(series.document_key, KEY)

    gateway.on_completion = reissue
    deliver(series)
    assert gateway.lost == 2


def test_site_that_has_met_no_limit_presumes_nothing(gateway, series):
    gateway.limit(lambda _request: False, None)
    gateway.offer_fallback(series.document_key, KEY, prefers_one_put=False)
    gateway.on_completion = lambda: series.bucket.delete([KEY])
    deliver(series)
    assert gateway.lost == 1


def test_upload_that_is_aborted_before_its_completion_is_too_late(series):
    def close_round(done, total):
        if done == total:
            (upload,) = series.bucket.list_uploads(KEY)
            series.bucket.abort_upload(KEY, upload)
            series.publish(SeriesState.AGGREGATING, compression=None)

    with pytest.raises(TooLate):
        deliver(series, progress=close_round)


def test_secure_site_adapts_and_confirms(gateway, tmp_path, monkeypatch):
    monkeypatch.setitem(BASE, "w", np.zeros(ELEMENTS, np.float32))
    with closing(Board(gateway.bucket, tmp_path)) as board:
        gateway.offer_fallback("access/a/token.json", KEY)
        board.site("a", allow_origins=[gateway.endpoint])
        board.join("acd")
        board.run("acd")  # the threshold is three, so the round needs this site in every phase
        expected = np.mean([STEPS[name] for name in "acd"])
        np.testing.assert_allclose(board.mean(), expected, atol=1e-7, rtol=0)
        assert board.uploads["a"].result(30).key == KEY
    assert gateway.lost == 1
    assert gateway.rejected == 1


def after_outage(seconds):
    now = 0.0
    completion = LostCompletion(lambda: now)

    def fail():
        raise StoreUnreachable("no response")

    with pytest.raises(StoreUnreachable):
        completion.send("POST", "upload", fail)
    now += seconds
    return completion


def test_completion_before_a_short_outage_is_presumed_once():
    completion = after_outage(300)
    assert completion.send("GET", "another", lambda: GONE) is GONE
    with pytest.raises(PresumedComplete):
        completion.send("GET", "upload", lambda: GONE)
    assert completion.send("GET", "upload", lambda: GONE) is GONE


def test_nothing_is_presumed_after_a_long_outage():
    assert after_outage(3600).send("GET", "upload", lambda: GONE) is GONE


def test_nothing_is_presumed_after_the_store_has_reported_a_failure():
    completion = after_outage(1)
    failure = Response(200, {}, b"<Error><Code>InternalError</Code></Error>")
    completion.send("POST", "upload", lambda: failure)
    assert completion.send("POST", "upload", lambda: GONE) is GONE


def test_response_without_its_result_counts_as_lost():
    completion = LostCompletion(lambda: 0.0)
    completion.send("POST", "upload", lambda: Response(200, {}, b"  "))
    with pytest.raises(PresumedComplete):
        completion.send("POST", "upload", lambda: GONE)

"""A missing bucket, or a missing object that was there before, is believed only if that lasts."""

from contextlib import closing, suppress
from dataclasses import replace
from datetime import timedelta
from math import inf
from types import SimpleNamespace

import pytest
from support.scripted_server import Reply, refusal, serving

from gradsharding._coordinator.rounds.rules.revise import UNPINNED, changed_participants
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.wire import requests
from gradsharding._shared.store.wire.absence import Doubt, KnownBucket
from gradsharding._shared.store.wire.response import Response
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._site.federation.secure.dropout_notice import is_collecting
from gradsharding._site.transport.connection import operations
from gradsharding._site.transport.connection.store import open_sender
from gradsharding._site.transport.objects.manifest import read_manifest
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import Store
from gradsharding.errors import ObjectGone, StoreRefused, StoreUnreachable
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.invocation.failures import Refused
from gradsharding_reducer.network import s3_client
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.responses import Request
from gradsharding_reducer.task import Outcome, UrlKind

QUICK = RetryPolicy(pause=0.001)
NO_KEY = refusal("NoSuchKey", 404, x_amz_request_id="1")
NO_BUCKET = refusal("NoSuchBucket", 404, x_amz_request_id="1")
HEADERS = {"ETag": '"e"', "Last-Modified": "Mon, 21 Dec 2026 14:00:00 GMT"}

FINDS_OBJECT = {
    "stat": lambda bucket: bucket.stat("k") is not None,
    "etag": lambda bucket: bucket.etag("k") == "e",
    "get": lambda bucket: bucket.get("k") == b"x",
    "read": lambda bucket: bucket.read("k", 0, 1, "e") == b"x",
}


class FaultyStore:
    """Has every object, except that its next responses are ``faults``."""

    def __init__(self):
        self.faults = []
        self.endpoint = ""
        self.requests = []

    def respond(self, request):
        if self.faults:
            return self.faults.pop()
        if request.method == "POST":
            return Reply(200, b"<DeleteResult/>")
        if "Range" in request.headers:
            return Reply(206, b"x", HEADERS | {"Content-Range": "bytes 0-0/1"})
        return Reply(200, b"x", HEADERS)

    def lose(self, reply):
        """Send only this reply from now on, and restart the count of requests."""
        self.faults = [reply] * 1000
        self.requests.clear()

    def coordinator(self):
        keys = static("KEY", "SECRET")
        return S3Bucket.connect(self.endpoint, "bucket", "us-east-1", keys, retry_policy=QUICK)

    def site(self):
        return Store(self.endpoint, "bucket", "KEY", "SECRET", retry_policy=QUICK)

    def read_as_reducer(self):
        allowed = AllowedOrigins((self.endpoint,))
        policy = s3_client.RetryPolicy(longest_delay=0)
        request = Request("GET", f"{self.endpoint}/bucket/k", UrlKind.SOURCE, 0)
        with closing(s3_client.Channel(allowed, Cancellation(), inf, policy)) as channel:
            return channel.send(request, 200, lambda response: response.read())


@pytest.fixture
def store():
    store = FaultyStore()
    with serving(store.respond) as (store.endpoint, store.requests):
        yield store


@pytest.mark.parametrize("fault", [NO_KEY, NO_BUCKET], ids=["key", "bucket"])
@pytest.mark.parametrize("name", FINDS_OBJECT)
def test_coordinator_finds_an_object_that_it_has_written(store, name, fault):
    bucket = store.coordinator()
    bucket.put("k", b"x")
    store.faults = [fault] * 2
    assert FINDS_OBJECT[name](bucket)


def test_coordinator_finds_an_object_that_has_rejected_its_write(store):
    bucket = store.coordinator()
    store.faults = [NO_KEY, refusal("PreconditionFailed", 412)]
    assert not bucket.put_new("k", b"y")
    assert bucket.get("k") == b"x"


def test_replacement_that_misses_its_object_is_left_to_the_caller(store):
    bucket = store.coordinator()
    bucket.put("k", b"x")
    store.faults = [NO_KEY]
    assert not bucket.put_over("k", b"y", "e")


def test_round_benefits_from_what_its_series_has_read(store):
    series = store.coordinator()
    series.stat("k")
    store.faults = [NO_KEY] * 2
    assert store.coordinator().get("k") == b"x"


def test_deleted_folder_is_believed_after_one_delay(store):
    bucket = store.coordinator()
    bucket.get("k")
    bucket.get("other")
    store.lose(NO_KEY)
    with pytest.raises(ObjectGone):
        bucket.read("k", 0, 1, "e")
    store.lose(NO_KEY)
    assert bucket.get("other") is None
    assert len(store.requests) == 1


def test_series_that_starts_over_is_delayed_only_once(store):
    bucket = store.coordinator()
    bucket.get("series/latest.json")
    bucket.get("series/2/model.safetensors")
    store.lose(NO_KEY)
    assert bucket.get("series/latest.json") is None
    store.lose(NO_KEY)
    assert bucket.get("series/2/model.safetensors") is None
    assert len(store.requests) == 1


def test_deletion_leaves_other_folders_in_doubt(store):
    bucket = store.coordinator()
    bucket.get("deleted/k")
    bucket.get("kept/k")
    store.lose(NO_KEY)
    assert bucket.get("deleted/k") is None
    store.faults = [NO_KEY] * 2
    assert bucket.get("kept/k") == b"x"


@pytest.mark.parametrize(("faults", "reasons"), [(2, []), (1000, [UNPINNED])])
def test_pinned_update_is_excluded_only_if_it_stays_missing(store, faults, reasons):
    bucket = store.coordinator()
    bucket.read_first("k", 1, "e")
    store.faults = [NO_KEY] * faults
    plan = SimpleNamespace(sources=[SimpleNamespace(key="k", objects=[("k", "e", "version")])])
    excluded = changed_participants(SimpleNamespace(updates=bucket), plan, [0])
    assert [update.reason for update in excluded] == reasons


@pytest.mark.parametrize(
    ("server", "expected"),
    [("AmazonS3", False), ("SeaweedFS 4.47", False), ("MinIO", True), ("nginx", True)],
)
def test_only_another_stores_name_rules_out_minio(server, expected):
    assert Response(200, {"Server": server}, b"").rules_out_minio is not expected


@pytest.mark.parametrize("name", ["stat", "etag", "get"])
def test_another_store_is_believed_at_once(store, name):
    bucket = store.coordinator()
    bucket.put("k", b"x")
    store.lose(refusal("NoSuchKey", 404, x_amz_request_id="1", Server="SeaweedFS 4.48"))
    assert not FINDS_OBJECT[name](bucket)
    assert len(store.requests) <= 2  # only a GET has the error code


@pytest.mark.parametrize("code", ["NoSuchKey", "NoSuchBucket"])
def test_site_believes_another_store_at_once(store, code):
    site = store.site()
    operations.read(site, "k", 4096)
    store.lose(refusal(code, 404, x_amz_request_id="1", Server="AmazonS3"))
    with suppress(StoreRefused):
        assert not is_collecting(site, "k", 1, until=0.0)
    assert len(store.requests) == 1


@pytest.mark.parametrize(("faults", "warnings"), [(1, 0), (1000, 1)])
def test_long_wait_is_explained_once_without_a_secret(store, caplog, faults, warnings):
    key = f"north/.{'a' * 32}.json"
    bucket = store.coordinator()
    bucket.put(key, b"x")
    store.faults = [NO_KEY] * faults
    bucket.get(key)
    assert caplog.text.count("'north/.[hidden].json' is missing") == warnings


@pytest.mark.parametrize("key", ["never-seen", "deleted", "model.round/uid/plan.json"])
def test_expected_absence_takes_one_request(store, key):
    bucket = store.coordinator()
    bucket.put("deleted", b"x")
    bucket.put("model.round/uid/plan.json", b"x")
    store.coordinator().delete(["deleted"])
    store.lose(NO_KEY)
    assert bucket.get(key) is None
    assert len(store.requests) == 1


def test_first_request_survives_a_false_missing_bucket(store):
    store.faults = [NO_BUCKET] * 2
    assert operations.read(store.site(), "k", 4096) == b"x"


def test_mistyped_bucket_is_rejected_after_three_requests(store):
    store.lose(NO_BUCKET)
    with pytest.raises(StoreRefused) as caught:
        operations.read(store.site(), "k", 4096)
    assert caught.value.code == "NoSuchBucket"
    assert len(store.requests) == 3


def test_deleted_bucket_is_an_outage_until_there_is_time_to_confirm_it(store):
    site = store.site()
    operations.read(site, "k", 4096)
    store.lose(NO_BUCKET)
    with pytest.raises(StoreUnreachable, match="NoSuchBucket"):
        operations.read_if_exists(site, "k", "read", until=0.0)
    with pytest.raises(StoreRefused) as caught:
        operations.read(site, "k", 4096)
    assert caught.value.code == "NoSuchBucket"


def test_issuer_does_not_doubt_the_key_that_it_expects_to_miss(store):
    store.lose(NO_KEY)
    Issuer(store.site(), timedelta(hours=1)).issue("a", UrlRequest([(1, "bucket", "1/")], []))
    assert len(store.requests) <= 2


def test_denied_manifest_is_not_read_again(store):
    store.lose(refusal("AccessDenied", 403))
    assert read_manifest(store.site(), "k", should_exist=True) is None
    assert len(store.requests) == 1


def test_site_finds_a_config_file(store):
    store.faults = [NO_KEY] * 2
    assert operations.head_if_permitted(store.site(), "config.json") is not None


@pytest.mark.parametrize("fault", [NO_KEY, NO_BUCKET], ids=["key", "bucket"])
def test_reducer_reports_a_source_as_gone_only_if_it_stays_missing(store, fault):
    store.faults = [fault] * 3
    assert store.read_as_reducer() == b"x"
    store.lose(fault)
    with pytest.raises(Refused) as caught:
        store.read_as_reducer()
    assert caught.value.outcome is Outcome.SOURCE_GONE


def test_outage_between_reports_does_not_confirm_them(monkeypatch):
    doubt = Doubt("it", was_seen=True)
    for minute in range(3):
        monkeypatch.setattr("time.monotonic", lambda minute=minute: 60.0 * minute)
        assert not doubt.confirms_absence(RetryPolicy())


def test_each_restart_of_the_store_gets_the_full_patience(monkeypatch):
    doubt = Doubt("it", was_seen=True)
    for second in range(60):
        monkeypatch.setattr("time.monotonic", lambda second=second: float(second))
        if second % 20 == 0:
            doubt.record_presence()
        assert not doubt.confirms_absence(RetryPolicy())


def test_each_long_wait_is_explained_but_a_short_one_is_not(caplog):
    doubt = Doubt("it")
    for waits in range(3):
        for _ in range(3):
            doubt.confirms_absence(RetryPolicy())
        assert len(caplog.records) == waits
        doubt.record_presence()


def test_only_the_objects_that_were_seen_last_are_remembered():
    known = KnownBucket()
    for number in range(2000):
        known.add(f"{number}/model")
        if number % 100 == 0:
            known.add("pointer")
        assert known.has("pointer", None)
    assert not known.has("0/model", None)


@pytest.mark.parametrize("proof", [NO_KEY, Reply(304)], ids=["NoSuchKey", "not modified"])
def test_any_response_from_the_bucket_shows_that_it_has_existed(store, proof):
    site = store.site()
    store.faults = [proof]
    site.ask("read", "GET", "k", accept=(304, 404))
    store.lose(NO_BUCKET)
    with pytest.raises(StoreUnreachable, match="NoSuchBucket"):
        operations.read_if_exists(site, "k", "read", until=0.0)


def test_deleted_bucket_is_not_doubted_again_for_its_object(store, caplog):
    bucket = store.coordinator()
    bucket.put("k", b"x")
    store.lose(NO_BUCKET)
    with pytest.raises(StoreRefused):
        bucket.get("k")
    assert caplog.text.count("is missing") == 1


def test_cancelled_request_stops_doubting(store):
    sender = replace(open_sender(QUICK, None), is_cancelled=lambda: True)
    store.lose(NO_BUCKET)
    sender.send(requests.Request("read", "GET"), "bucket", lambda: f"{store.endpoint}/bucket/k")
    assert len(store.requests) == 1

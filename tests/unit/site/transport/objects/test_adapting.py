"""Uploads adapt to a gateway's limits on the size, duration and methods of requests."""

import json
import time
from dataclasses import replace
from datetime import timedelta
from itertools import count

import numpy as np
import pytest
import safetensors.numpy
from support.limiting_gateway import Gateway
from support.memory_store import MemoryStore

from gradsharding._shared.store.wire.gateway_limits import Breaks, TimeLimitExceeded
from gradsharding._site.federation.access.base import SeriesAccess
from gradsharding._site.federation.last_wait import LastWait
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import RetryPolicy, Store, UrlAccess, UrlSet, upload
from gradsharding.errors import StoreRefused, StoreUnreachable

MIB = 1 << 20
FIRST = "1/a.safetensors"
SECOND = "2/a.safetensors"
QUICK = RetryPolicy(tries=4, pause=0.001)
UPDATE = {"w": np.arange(17 * MIB // 4, dtype=np.int32)}


@pytest.fixture
def gateway():
    with MemoryStore() as memory, Gateway(memory.bucket("clients")) as front:
        yield front


def connect(gateway, *, has_credentials=False, up_to=68 * MIB):
    store = Store(gateway.endpoint, "clients", "access", "secret", retry_policy=QUICK)
    if has_credentials:
        return store
    plan = UrlRequest([(1, "clients", "1/"), (2, "clients", "2/")], [], up_to=up_to)
    urls = Issuer(store, timedelta(hours=1)).issue("a", plan)
    return UrlAccess(urls, "clients", retry_policy=QUICK)


def deliver(gateway, access, key=FIRST, **options):
    sent = upload(UPDATE, access, key, num_examples=1, **options)
    stored = safetensors.numpy.load(gateway.bucket.get(key))
    assert np.array_equal(stored["w"], UPDATE["w"])
    return sent


def is_large(request):
    return request.size > 6 * MIB


def is_post(request):
    return request.method == "POST"


def is_neither_get_nor_put(request):
    return request.method not in ("GET", "PUT")


@pytest.mark.parametrize(
    ("has_credentials", "limit", "named"),
    [
        (True, (is_large, 413), "size limit"),
        (False, (is_large, 413), "size limit"),
        (True, (is_large, None, 1.0), "time limit"),
        (False, (is_large, 499, 1.0), "time limit"),
        (True, (is_post, 405), "POST"),
        (False, (is_post, 403), "POST"),
        (True, (is_neither_get_nor_put, 404), "POST"),
        (False, (is_neither_get_nor_put, 404), "POST"),
    ],
)
@pytest.mark.slow
def test_upload_adapts_once(gateway, caplog, has_credentials, limit, named):
    access = connect(gateway, has_credentials=has_credentials)
    gateway.limit(*limit)
    deliver(gateway, access)
    assert named in caplog.text
    assert not (has_credentials and gateway.bucket.list_uploads(FIRST))

    rejects, *response = limit
    gateway.limit(lambda request: rejects(request) and request.method != "HEAD", *response)
    gateway.rejected = 0
    deliver(gateway, access, SECOND)
    assert gateway.rejected == 0


def sent_parts(gateway):
    """The MiB of each part that has reached the store."""
    parts = [request for request in gateway.requests if request.operation == "UploadPart"]
    return sorted(request.size // MIB for request in parts)


class BreakingStore(Store):
    """Reports a pair of breaks, without their delay, if ``breaks(part, size)`` selects a PUT."""

    def __init__(self, gateway, breaks):
        super().__init__(gateway.endpoint, "clients", "access", "secret", retry_policy=QUICK)
        self.breaks = breaks

    def _send(self, request, key, query, signed):
        part = int(query.get("partNumber", 0))
        if request.method == "PUT" and self.breaks(part, int(request.headers["Content-Length"])):
            raise TimeLimitExceeded("A request broke twice.")
        return super()._send(request, key, query, signed)


def once_each(*parts):
    pending = dict.fromkeys(parts, True)
    return lambda part, _size: pending.pop(part, False)


@pytest.mark.parametrize(
    ("parallel", "part_mib", "parts"), [(4, 5, [2, 5, 5, 5]), (1, 6, [5, 6, 6])]
)
def test_chance_breaks_cost_no_stored_part(gateway, parallel, part_mib, parts):
    access = BreakingStore(gateway, once_each(2, 3, 4))
    deliver(gateway, access, parallel=parallel, part_bytes=part_mib * MIB)
    assert sent_parts(gateway) == parts


@pytest.mark.soak
@pytest.mark.parametrize("part_mib", [5, 6])
def test_slow_uploads_outlast_a_502_for_every_seventh_and_eighth_part(gateway, part_mib):
    requests = count(1)

    def fails(request):
        if request.method != "PUT":
            return False
        time.sleep(1.2)
        return next(requests) % 8 in (7, 0)

    gateway.limit(fails, 502)
    access = connect(gateway, has_credentials=True)
    update = {"w": np.arange(40 * MIB // 4, dtype=np.int32)}
    for key in (FIRST, SECOND):
        upload(update, access, key, num_examples=1, parallel=1, part_bytes=part_mib * MIB)
    assert sum(sent_parts(gateway)) == 80


def test_time_limit_is_overcome_if_the_link_slows_after_the_first_part(gateway):
    access = BreakingStore(gateway, lambda part, size: part > 1 and size > 5 * MIB)
    deliver(gateway, access, part_bytes=8 * MIB)
    assert not gateway.bucket.list_uploads(FIRST)


def test_part_that_never_passes_ends_the_upload_and_keeps_the_others(gateway):
    access = BreakingStore(gateway, lambda part, _size: part == 3)
    with pytest.raises(StoreUnreachable):
        deliver(gateway, access, part_bytes=5 * MIB)
    deliver(gateway, connect(gateway, has_credentials=True), part_bytes=5 * MIB)
    assert sent_parts(gateway) == [2, 5, 5, 5]


def upload_small(access, number, **options):
    """Upload 6 MiB, which is just enough for two parts."""
    update = {"w": UPDATE["w"][: 6 * MIB // 4]}
    upload(update, access, f"{number}/a.safetensors", num_examples=1, **options)


def test_time_limit_that_forced_smaller_parts_is_met_once(gateway):
    sizes = []

    def is_too_slow(_part, size):
        sizes.append(size)
        return size > 5 * MIB

    access = BreakingStore(gateway, is_too_slow)
    for number in range(5):
        upload_small(access, number)
        assert access.upload_limits.is_serial
        assert access.upload_limits.relearning_seconds == 0
    assert sum(size > 5 * MIB for size in sizes) == 1


def test_site_keeps_a_size_limit_but_recovers_from_chance_breaks(gateway):
    gateway.limit(is_large, 413)
    access = BreakingStore(gateway, once_each(2))
    upload_small(access, 0)
    assert access.upload_limits.is_serial
    for number in range(1, 5):
        upload_small(access, number)
    assert not access.upload_limits.is_serial
    assert gateway.rejected == 1


def test_expiring_limit_is_met_rarely_and_never_without_time_to_spare(gateway):
    access = connect(gateway, has_credentials=True)
    estimate = SeriesAccess(access, "latest.json", "a", LastWait()).estimate
    usual_end = estimate.finish_by(1000)
    gateway.limit(is_post, 405, seconds=0.05)
    upload_small(access, 0, part_bytes=5 * MIB)
    to_find_it = gateway.rejected
    for number in range(1, 10):
        spare_seconds = usual_end - estimate.finish_by(1000)
        before = gateway.rejected
        upload_small(access, number, part_bytes=5 * MIB)
        assert (spare_seconds >= 0.1) == (gateway.rejected > before)
    assert gateway.rejected == 2 * to_find_it > 0


def test_parts_outlast_a_passing_rejection_of_post(gateway):
    def is_completion_or_whole(request):
        gateway.status = 403 if is_post(request) else 413
        return request.operation in ("CompleteMultipartUpload", "PutObject")

    access = connect(gateway, has_credentials=True)
    gateway.limit(is_completion_or_whole, None)
    with pytest.raises(StoreUnreachable):
        deliver(gateway, access)
    gateway.limit(lambda _request: False, None)
    assert deliver(gateway, access).bytes_sent == 0


def test_fallback_parts_are_used_only_once_a_put_fails(gateway):
    access = connect(gateway)
    document = access.urls.to_document()
    for row in document["updates"]:
        row.update(multipart=None, fallback_multipart=row["multipart"])
    access = access.with_urls(UrlSet.from_json(json.dumps(document).encode(), "test"))
    gateway.reset()
    deliver(gateway, access)
    assert [request.operation for request in gateway.requests] == ["GetObject", "PutObject"]

    gateway.limit(is_large, 413)
    assert deliver(gateway, access, SECOND).etag.endswith("-4")


def test_site_without_parts_makes_all_attempts_before_it_blames_a_time_limit(gateway):
    class BreakingAccess(UrlAccess):
        attempts = 0

        def _send(self, request, *arguments):
            if request.method != "PUT":
                return super()._send(request, *arguments)
            self.attempts += 2  # it takes two breaks to suspect a limit
            raise TimeLimitExceeded("Uploads keep breaking.")

    access = BreakingAccess(connect(gateway, up_to=None).urls, "clients", retry_policy=QUICK)
    with pytest.raises(TimeLimitExceeded, match="maxRequestMiB"):
        deliver(gateway, access)
    assert access.attempts == QUICK.tries


def test_smaller_parts_do_not_reuse_the_stored_larger_ones(gateway):
    access = connect(gateway)
    gateway.limit(lambda request: "partNumber=2" in request.target and not gateway.rejected, 413)
    upload(UPDATE, access, FIRST, num_examples=1, parallel=1)
    assert gateway.rejected == 1
    stored = safetensors.numpy.load(gateway.bucket.get(FIRST))
    assert np.array_equal(stored["w"], UPDATE["w"])


def test_restarted_client_resumes_and_recognizes_smaller_parts(gateway):
    def interrupt(done, total):
        if done == total:
            raise InterruptedError

    gateway.limit(is_large, 413)
    access = connect(gateway, has_credentials=True)
    with pytest.raises(InterruptedError):
        upload(UPDATE, access, FIRST, num_examples=1, progress=interrupt)
    assert deliver(gateway, connect(gateway, has_credentials=True)).bytes_sent < 5 * MIB

    gateway.reset()
    deliver(gateway, connect(gateway, has_credentials=True))
    assert [request.operation for request in gateway.requests] == ["HeadObject"]


def test_site_without_parts_names_the_setting_and_can_retry(gateway):
    access = connect(gateway, up_to=None)
    gateway.limit(is_large, 413)
    with pytest.raises(StoreUnreachable, match="maxRequestMiB") as raised:
        deliver(gateway, access)
    assert isinstance(raised.value, StoreRefused)
    assert raised.value.code == "HTTP413"
    deliver(gateway, access.with_urls(connect(gateway).urls))


def test_site_that_cannot_read_its_completed_upload_leaves_it_to_the_runner(gateway):
    access = connect(gateway)
    access = access.with_urls(replace(access.urls, reads=()))
    gateway.limit(is_large, 413)
    sent = deliver(gateway, access)
    with pytest.raises(StoreRefused, match="may be stored") as raised:
        deliver(gateway, access)  # as after losing the response to Complete
    assert raised.value.code == "NoSuchUpload"
    assert gateway.bucket.stat(FIRST).etag == sent.etag


def test_outage_at_the_completion_sends_nothing_again(gateway):
    access = connect(gateway)
    gateway.limit(lambda request: is_post(request) and gateway.rejected < QUICK.tries, 404)
    deliver(gateway, access)
    assert sum(request.method == "PUT" for request in gateway.requests) == 2


@pytest.mark.slow
def test_store_that_is_down_is_no_time_limit(gateway):
    store = Store(gateway.endpoint, "clients", "a", "s", retry_policy=RetryPolicy(tries=2, pause=0))
    gateway.limit(lambda request: request.method == "PUT" or request.target == "/", 502, 1.0)
    with pytest.raises(StoreUnreachable) as raised:
        upload({"w": np.zeros(1)}, store, FIRST, num_examples=1)
    assert not isinstance(raised.value, TimeLimitExceeded)


def test_only_breaks_at_the_same_age_recur():
    breaks = Breaks()
    assert not any(breaks.add(age) for age in (0.1, 0.1, 60.0, 20.0, 45.0))
    assert breaks.add(61.0)

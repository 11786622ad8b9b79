"""A proxy's web page is an outage, once the store has responded properly."""

import time
from urllib.parse import urlsplit

import pytest
from support.gateway_responses import NGINX_HOST_REWRITTEN, TRAEFIK_NO_ROUTE
from support.invited_series import InvitedSeries
from support.memory_store import MemoryStore
from support.scripted_server import Reply, serving
from support.stepped_series import POINTER, SteppedSeries, update_key

from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._site.transport.connection.operations import put_bytes, read
from gradsharding.client import UrlAccess
from gradsharding.errors import ResourceError, StoreRefused, StoreUnreachable


@pytest.fixture
def series(tmp_path):
    with MemoryStore() as store:
        yield SteppedSeries(store.bucket("federation"), tmp_path)


def send_pages(series, status, count, method=None):
    left = [status] * count
    series.bucket.store.intercept = lambda sent: (
        left.pop() if left and method in (None, sent) else None
    )
    return left


def access(series):
    store = UrlAccess(series.urls(), series.bucket.name, retry_policy=RetryPolicy(pause=0.001))
    read(store, POINTER, 1 << 16)
    return store


@pytest.mark.parametrize("status", [200, 302, 403, 404])
def test_web_page_is_neither_a_pointer_nor_its_absence(series, status):
    client = series.client()
    client.poll()
    send_pages(series, status, 1)
    with pytest.raises(StoreUnreachable, match=f"web page, HTTP {status}"):
        client.poll(until=time.monotonic())
    assert client.poll().round == 1


@pytest.mark.parametrize(
    ("reply", "error", "cause"),
    [
        (TRAEFIK_NO_ROUTE, StoreUnreachable, "404"),
        (Reply(521), StoreUnreachable, "521"),
        (NGINX_HOST_REWRITTEN, StoreRefused, "Host header"),
    ],
)
def test_invited_site_continues_once_the_gateway_works(tmp_path, monkeypatch, reply, error, cause):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with MemoryStore() as store, InvitedSeries(store.bucket("federation"), tmp_path) as series:
        client = series.client()
        client.poll()
        store.intercept = lambda _method: reply
        with pytest.raises(error, match=cause):
            client.poll(until=time.monotonic())
        store.intercept = lambda _method: None
        assert client.poll().round == 1


def test_web_page_does_not_confirm_a_write(series):
    store = access(series)
    left = send_pages(series, 200, 2, "PUT")
    put_bytes(store, update_key(1), b"update")
    assert (left, series.bucket.get(update_key(1))) == ([], b"update")


def test_web_page_from_an_unknown_endpoint_is_an_error(series):
    send_pages(series, 200, 1)
    with pytest.raises((ResourceError, StoreRefused), match="check the"):
        series.client().poll()


def test_page_that_rejects_the_request_itself_is_not_retried(series):
    store = access(series)
    left = send_pages(series, 413, 2)
    with pytest.raises(StoreRefused) as raised:
        put_bytes(store, update_key(1), b"update")
    assert (raised.value.code, left) == ("HTTP413", [413])


def test_stored_html_is_read(series):
    store = access(series)
    series.bucket.put(update_key(1), b"<html></html>")
    assert read(store, update_key(1), 100) == b"<html></html>"


def test_web_page_does_not_show_that_a_fresh_invitation_works(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    page = Reply(200, b"<html>This site is blocked</html>")
    with (
        MemoryStore() as store,
        InvitedSeries(store.bucket("federation"), tmp_path) as series,
        serving(lambda _request: page) as (origin, requests),
    ):
        original = series.stored_url()
        series.pass_time(0.1)
        fresh = urlsplit(series.invitation().url)
        series.renew(url=f"{origin}{fresh.path}?{fresh.query}")
        with series.client() as client:
            assert client.poll().round == 1
        assert requests
        assert series.stored_url() == original

"""A real store does not send an unchanged object again, with credentials or a presigned URL."""

import time

import pytest

from gradsharding._shared.documents.urls import Read
from gradsharding._site.transport.connection.operations import overwrite, read_if_exists
from gradsharding._site.transport.connection.url_access import UrlAccess
from gradsharding.client import Store, UrlSet

KEY = "pointer.json"


@pytest.mark.parametrize("has_credentials", [True, False])
def test_object_is_sent_only_if_it_has_changed(desk, has_credentials):
    store = Store(desk.store.endpoint, desk.name, desk.store.access_key, desk.store.secret_key)
    reads = (Read(desk.name, KEY, store.presigned("GET", KEY)),)
    urls = UrlSet("a", int(time.time()) + 3600, None, None, reads, ())
    access = store if has_credentials else UrlAccess(urls, desk.name)
    overwrite(store, KEY, b"one")
    first = read_if_exists(access, KEY, "read")

    unchanged = read_if_exists(access, KEY, "read", cached=first)
    assert (unchanged.status, unchanged.body) == (304, b"one")
    assert "Date" in unchanged.headers

    overwrite(store, KEY, b"two")
    assert read_if_exists(access, KEY, "read", cached=first).body == b"two"

    store.ask("delete", "DELETE", KEY)
    assert read_if_exists(access, KEY, "read", cached=first) is None

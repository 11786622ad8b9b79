"""Deliver the sites' HTTP requests to the memory store in the caller's thread, without a socket."""

from types import SimpleNamespace
from urllib.parse import unquote, urlsplit

from support.memory_front import Front
from urllib3 import HTTPHeaderDict

from gradsharding.errors import StoreUnreachable
from gradsharding.store.wire.connections import NoResponse
from gradsharding.store.wire.response import Response


class _DirectFront(Front):
    def __init__(self, store, headers):
        self.server = SimpleNamespace(store=store)
        self.headers = HTTPHeaderDict(headers)

    def _is_hung_up(self):
        return False


class Network:
    def __init__(self, store):
        self._store = store

    def send(self, method, url, headers, body, _limit, _timeouts, _into=None):
        """Stand in for ``Connections.send``."""
        assert method in ("GET", "HEAD", "PUT"), method
        claims = self._claims(url)
        if claims is None:
            return self._response(403, error="AccessDenied")
        if not isinstance(body, bytes | bytearray | memoryview):
            body = b"".join(bytes(chunk) for chunk in body or ())
        front = _DirectFront(self._store, headers)
        try:
            reply = front._perform("PUT" if method == "PUT" else "GET", claims, bytes(body))
        except StoreUnreachable as error:
            raise NoResponse(str(error), self._store.origin, "", was_sent=True) from None
        return self._response(**reply)

    def _claims(self, url):
        if "X-Amz-Signature=" not in url:
            return self._store.claims(url)
        # A site with credentials may access every key.
        _, bucket, key = unquote(urlsplit(url).path).split("/", 2)
        return {"bucket": bucket, "key": key, "version": None}

    def _response(self, status, headers=None, body=b"", error=None):
        if error is not None:
            body = f"<Error><Code>{error}</Code></Error>".encode()
        headers = HTTPHeaderDict(headers)
        headers["Content-Length"] = str(len(body))
        return Response(status, headers, bytes(body), self._store.origin)

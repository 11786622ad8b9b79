"""Deliver the sites' HTTP requests to the memory store in the caller's thread, without a socket."""

import re
from types import SimpleNamespace
from urllib.parse import unquote, urlsplit

from simulation.outages import RESPONSES, SITES, Fault
from support.memory_front import Front
from urllib3 import HTTPHeaderDict

from gradsharding._shared.store import Completion
from gradsharding._shared.store.wire.connections import NoResponse, TimedOut
from gradsharding._shared.store.wire.response import Response
from gradsharding.errors import StoreUnreachable

PART = re.compile(r"<PartNumber>(\d+)</PartNumber><ETag>&quot;(\w+)&quot;</ETag>")
REFUSALS = {
    Completion.NO_SUCH_UPLOAD: {"status": 404, "error": "NoSuchUpload"},
    Completion.KEY_EXISTS: {"status": 412, "error": "PreconditionFailed"},
    Completion.INVALID_PART: {"status": 400, "error": "InvalidPart"},
}


class _DirectFront(Front):
    def __init__(self, store, headers):
        self.server = SimpleNamespace(store=store)
        self.headers = HTTPHeaderDict(headers)

    def _is_hung_up(self):
        return False


class Network:
    def __init__(self, store, scheduler, outages):
        self._store = store
        self._scheduler = scheduler
        self._outages = outages
        self.intercept = lambda _method, _url: None
        """Returns a response to give instead of the store's, or None."""

    def send(self, method, url, headers, body, _limit, timeouts, _into=None):
        """Stand in for ``Connections.send``."""
        assert method in ("GET", "HEAD", "PUT", "POST"), method
        if (response := self.intercept(method, url)) is not None:
            return response
        claims = self._claims(url)
        if claims is None:
            return self._response(403, error="AccessDenied")
        if refusal := self._meet_outage(method, claims["key"], timeouts):
            return refusal
        if not isinstance(body, bytes | bytearray | memoryview):
            body = b"".join(bytes(chunk) for chunk in body or ())
        front = _DirectFront(self._store, headers)
        try:
            if method == "POST":
                reply = self._complete(claims, body, replaces="If-None-Match" not in front.headers)
            elif method == "GET" and "upload" in claims:
                reply = self._list_parts(claims)
            else:
                reply = front._perform("PUT" if method == "PUT" else "GET", claims, bytes(body))
        except StoreUnreachable as error:
            raise NoResponse(str(error), self._store.origin, "", was_sent=True) from None
        return self._response(**reply)

    def _meet_outage(self, method, key, timeouts):
        """Return the response of a faulty store, or None. The site's own code retries."""
        process = self._scheduler.process
        if process is None:
            return None
        _, read_timeout = timeouts
        fault = self._outages.endure((SITES, process.name), method, key, {Fault.HANG: read_timeout})
        if fault is None:
            return None
        if fault is Fault.HANG:
            raise TimedOut("the request timed out", self._store.origin, "", was_sent=True)
        status, code = RESPONSES[fault]
        return self._response(status, error=code)

    def _list_parts(self, claims):
        parts = self._store.bucket(claims["bucket"]).list_parts(claims["key"], claims["upload"])
        if parts is None:
            return REFUSALS[Completion.NO_SUCH_UPLOAD]
        rows = "".join(
            f"<Part><PartNumber>{number}</PartNumber><ETag>{etags[-1]}</ETag></Part>"
            for number, etags in parts.items()
        )
        page = f"<ListPartsResult><IsTruncated>false</IsTruncated>{rows}</ListPartsResult>"
        return {"status": 200, "body": page.encode()}

    def _complete(self, claims, body, replaces):
        key = claims["key"]
        etags = {int(number): etag for number, etag in PART.findall(body.decode())}
        bucket = self._store.bucket(claims["bucket"])
        with bucket._operation("complete_upload", key) as content:
            if replaces and claims["upload"] in content.uploads:
                content.objects.pop(key, None)
            result = bucket._complete(content, key, claims["upload"], etags)
            if result in REFUSALS:
                return REFUSALS[result]
            etag = f"<ETag>{content.objects[key].etag}</ETag>"
        page = f"<CompleteMultipartUploadResult>{etag}</CompleteMultipartUploadResult>"
        return {"status": 200, "body": page.encode()}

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

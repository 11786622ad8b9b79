"""Send a local reducer's requests to the folder of its trial."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from gradsharding_reducer.folder_store.replies import Replaced, Reply
from gradsharding_reducer.folder_store.s3 import respond
from gradsharding_reducer.folder_store.storage import Stopped
from gradsharding_reducer.invocation.failures import StoreFailure
from gradsharding_reducer.network.digests import SLICE_BYTES, Body, BodyDigests
from gradsharding_reducer.network.responses import Request, RetryableError, classify
from gradsharding_reducer.network.s3_client import Channel, bare_etag

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from http.client import HTTPResponse

    from gradsharding_reducer.network.allowed_origins import Address
    from gradsharding_reducer.task import UrlKind


class FolderChannel(Channel):
    """A channel with the same retries and errors, but without connections."""

    _reply = Reply(204)
    """The last response, of which ``read_more`` reads the rest."""

    def _once[T](
        self,
        address: Address,
        request: Request,
        expected: int,
        receive: Callable[[HTTPResponse], T],
    ) -> T:
        self.requests += 1
        folder = self._allowed.folders[address.origin]
        headers = request.headers or {}
        self._reply = respond(folder, request.method, request.url, headers, _slices(request))
        response = cast("HTTPResponse", self._reply)
        if response.status != expected:
            raise classify(request, response, expected, is_forwarded=False)
        return receive(response)

    def put(self, url: str, kind: UrlKind, body: Body, digests: BodyDigests | None = None) -> str:
        """Leave out the MD5, which only guards against a network."""
        digests = digests or BodyDigests(body)
        digests.needs_md5 = False
        headers = {"Content-Length": str(len(body))}
        request = Request("PUT", url, kind, None, headers, body, digests.advance)
        return self.send(request, 200, lambda response: bare_etag(response.getheader("ETag", "")))

    def read_more(self, view: memoryview) -> bool:
        self.received = 0
        if self._reply.length < len(view):
            return False
        try:
            self.receive_into(cast("HTTPResponse", self._reply), view)
        except RetryableError:
            return False
        return True

    def receive_into(self, response: HTTPResponse, view: memoryview) -> None:
        self.received = 0
        try:
            while self.received < len(view):
                self.received += response.readinto(view[self.received :])
        except Replaced:
            raise RetryableError("the object changed while it was being read") from None
        except Stopped:
            raise StoreFailure("a file of the trial's store cannot be read") from None


def _slices(request: Request) -> Iterator[bytes | memoryview]:
    size = len(request.body)
    for start in range(0, size, SLICE_BYTES):
        end = min(start + SLICE_BYTES, size)
        yield request.body[start:end]
        if request.on_sent is not None:
            request.on_sent(end)

"""Recognize that an invited site may have completed its multipart upload without a response.

The site cannot read its update, and the store reports a completed upload just like an aborted one.
So this proves no delivery. It only spares the site a PUT that its gateway would reject. The round's
manifest, or a secure round's list of survivors, tells the site whether the update has arrived.
"""

from collections.abc import Callable

from gradsharding._shared.store.s3.multipart import parse_completion
from gradsharding._shared.store.wire.error_mapping import NoWriteQuorum
from gradsharding._shared.store.wire.response import Response
from gradsharding.errors import StoreRefused, StoreUnreachable

_RECENT_SECONDS = 900.0
"""During a longer outage, the store may well have removed the upload because of its age."""


class PresumedComplete(StoreRefused):
    """An upload has ended after a request to complete it, whose response was lost."""


class LostCompletion:
    """Remembers a site's last CompleteMultipartUpload for as long as its outcome is unknown."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._upload: str | None = None
        self._sent_at = 0.0

    def send(self, method: str, upload: str, request: Callable[[], Response]) -> Response:
        """Make a request to a multipart upload. Raises PresumedComplete and StoreError."""
        response = self._complete(upload, request) if method == "POST" else request()
        if response.status == 404 and upload == self._upload:
            self._upload = None  # a later call may be meant to restore a deleted update
            if self._clock() - self._sent_at < _RECENT_SECONDS:
                raise PresumedComplete("The multipart upload seems complete.", "PresumedComplete")
        return response

    def _complete(self, upload: str, request: Callable[[], Response]) -> Response:
        started = self._clock()
        try:
            response = request()
        except NoWriteQuorum:
            raise  # the upload is still open, and the runner may abort it for being stuck
        except StoreUnreachable:
            self._remember(upload, started)
            raise
        if _hides_outcome(response):
            self._remember(upload, started)
        elif response.status != 404:
            self._upload = None
        return response

    def _remember(self, upload: str, sent_at: float) -> None:
        self._upload = upload
        self._sent_at = sent_at


def _hides_outcome(response: Response) -> bool:
    if response.status == 404:
        return response.follows_ambiguous_attempt
    # A store sends the status before it joins the parts, so a gateway may cut off just the result.
    return response.status == 200 and parse_completion(response) == (None, "")

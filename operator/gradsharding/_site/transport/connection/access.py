"""The bucket interface of uploads and downloads, implemented by ``Store`` and ``UrlAccess``."""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from math import inf
from typing import TYPE_CHECKING, Any

from gradsharding._shared.store.s3.multipart import MIN_PART_BYTES
from gradsharding._shared.store.wire.requests import MAX_BODY, Request

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Self

    from gradsharding._shared.store.wire.gateway_limits import UploadLimits
    from gradsharding._shared.store.wire.pinned_range import PinnedRange
    from gradsharding._shared.store.wire.response import Response
    from gradsharding._shared.store.wire.retry import RetryPolicy
    from gradsharding.errors import StoreRefused

CANNOT_SIGN = (
    "a presigned URL cannot store the number of examples as object metadata: "
    "write num_examples into the file's __metadata__"
)


class Access(ABC):
    """One bucket. Every request may raise StoreUnreachable or StoreRefused."""

    bucket: str
    """The bucket's name."""
    can_sign: bool
    """Whether ``ask`` can sign headers. That takes credentials."""
    retry_policy: RetryPolicy
    """The timeouts and backoff of each request."""
    upload_limits: UploadLimits | None = None
    """The gateway limits that uploads have found. Copies of this object share them."""

    @property
    def absence_policy(self) -> RetryPolicy:
        """The backoff for asking again if an object that should exist is reported missing."""
        return self.retry_policy

    def other(self, bucket: str) -> Self:
        """Return another bucket, with the same connections and the same credentials or URLs."""
        if bucket == self.bucket:
            return self
        other = copy.copy(self)
        other.bucket = bucket
        return other

    def ask(
        self,
        action: str,
        method: str,
        key: str,
        query: Mapping[str, str] | None = None,
        *,
        signed: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: Any = None,
        limit: int = MAX_BODY,
        accept: tuple[int, ...] = (200, 204, 206),
        until: float = inf,
        into: PinnedRange | None = None,
        may_cut: bool = True,
    ) -> Response:
        """Send one request, with retries.

        Args:
            action: What the request is for, such as ``read 'key'``. Error messages quote it.
            method: The HTTP method.
            key: The object, or empty for the bucket.
            query: Query parameters.
            signed: Headers that the signature covers, as ``x-amz-*`` and ``Content-MD5`` must be.
            headers: Other headers.
            body: Bytes, or an iterable that can be read once per attempt.
            limit: The longest response body to accept, in bytes.
            accept: The statuses to return.
            until: No retry starts after this time of ``time.monotonic``.
            into: A range to read, which then receives the body.
            may_cut: Whether to repeat the request if its connection lags.

        Returns:
            The response.

        Raises:
            StoreRefused: The status is not in ``accept``. With presigned URLs, also if none permits
                the request (code ``AccessDenied``) or they have expired (code ``UrlsExpired``).
            StoreUnreachable: No attempt got a definite response.
            UpdateError: ``signed`` is not empty, but presigned URLs cannot sign further headers.
        """
        request = Request(
            action, method, headers or {}, body, limit, until, into=into, may_cut=may_cut
        )
        response = self._send(request, key, query or {}, signed or {})
        if response.status not in accept:
            raise self._rejection(response, action)
        return response

    @abstractmethod
    def _send(
        self, request: Request, key: str, query: Mapping[str, str], signed: Mapping[str, str]
    ) -> Response:
        """Send a request, and return the response of any definite status."""

    def _rejection(self, response: Response, action: str) -> StoreRefused:
        return response.error(self.bucket, action)

    @abstractmethod
    def head(self, key: str) -> Response | None:
        """Return a response whose headers describe an object, or None if it does not exist."""

    @abstractmethod
    def cut(self, key: str, size: int, part_bytes: int) -> tuple[int, str | None]:
        """Choose the part size for an upload of ``size`` bytes; ``part_bytes`` is the preference.

        Also returns the ID of an upload that was started for the client, or None if the client
        starts its own. Raises UpdateError if the update is too large.
        """

    def has_write_quorum(self, key: str) -> bool | None:  # noqa: ARG002 - subclasses use it
        """Check whether MinIO takes other writes than a failing upload's. None means unknown."""
        return None

    def finest_cut(self, key: str, size: int) -> tuple[int, str | None]:
        """Like ``cut``, but with the smallest parts that are possible."""
        return self.cut(key, size, MIN_PART_BYTES)

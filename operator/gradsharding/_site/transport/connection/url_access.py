"""Access a bucket without credentials, through presigned URLs."""

from __future__ import annotations

import copy
import os
import time
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from gradsharding._shared.store.s3.multipart import MIN_PART_BYTES
from gradsharding._shared.store.wire.connections import NoResponse, origin_of
from gradsharding._shared.store.wire.error_mapping import wrong_region
from gradsharding._shared.store.wire.gateway_limits import UploadLimits
from gradsharding._shared.store.wire.requests import Request, Sender
from gradsharding._shared.transfer_sizes import MAX_PUT_BYTES, part_size
from gradsharding._site.transport.connection.access import CANNOT_SIGN, Access
from gradsharding._site.transport.connection.store import open_sender, reaches_aws_directly
from gradsharding.errors import StoreRefused, UpdateError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from gradsharding._shared.documents.urls import Multipart, UrlSet
    from gradsharding._shared.store.wire.response import Response
    from gradsharding._shared.store.wire.retry import RetryPolicy


URLS_EXPIRED = "UrlsExpired"


class UrlIndex:
    """The URLs of a ``UrlSet``, by bucket and key."""

    def __init__(self, urls: UrlSet) -> None:
        self.urls = urls
        self.reads = {(read.bucket, read.key): read.url for read in urls.reads}
        writes = (*urls.updates, *urls.status)
        self.updates = {(update.bucket, update.key): update for update in writes}
        self.model_folders = {
            (read.bucket, read.key[: read.key.rfind("/") + 1])
            for read in urls.reads
            if read.key.endswith(".manifest.json")
        }


class UrlAccess(Access):
    """One bucket, accessed through the presigned URLs of a ``UrlSet``.

    Pass it to ``upload`` and ``download`` in place of a ``Store``. The constructor makes no network
    requests.

    Args:
        urls: The client's URLs.
        bucket: The bucket that keys refer to.
        ca_file: A PEM file with further certificates to trust. Defaults to ``AWS_CA_BUNDLE``.
        retry_policy: Timeouts and backoff.

    Raises:
        StoreRefused: The CA file cannot be read.
    """

    can_sign = False
    _remedy = "request a new URL file from its issuer"

    def __init__(
        self,
        urls: UrlSet,
        bucket: str,
        *,
        ca_file: str | None = None,
        retry_policy: RetryPolicy | None = None,
    ) -> None:
        self._given = UrlIndex(urls)
        self.bucket = bucket
        self._sender = url_sender(retry_policy, ca_file)
        self.retry_policy = self._sender.policy
        self.upload_limits = UploadLimits()
        self.plain_refusal: Callable[[], str | None] = lambda: None
        """Returns why ``upload`` must not use these URLs, if the site has pinned a roster."""

    @property
    def absence_policy(self) -> RetryPolicy:
        """The backoff for asking again if an object that should exist is reported missing."""
        return self._sender.absence_policy

    @property
    def urls(self) -> UrlSet:
        """The client's URLs."""
        return self._index().urls

    def with_urls(self, urls: UrlSet) -> UrlAccess:
        """Return the same bucket with the same connections, accessed through other URLs."""
        renewed = copy.copy(self)
        renewed._given = UrlIndex(urls)
        return renewed

    def has_read_url(self, key: str) -> bool:
        """Check whether the URLs permit reading an object."""
        return (self.bucket, key) in self._index().reads

    def _index(self) -> UrlIndex:
        return self._given

    def _send(
        self, request: Request, key: str, query: Mapping[str, str], signed: Mapping[str, str]
    ) -> Response:
        if signed:
            raise UpdateError(CANNOT_SIGN)
        url = self._url(request.method, key, query)
        if url is None:
            raise StoreRefused(
                f"Client {self.urls.client!r} has no URL to {request.action} in bucket "
                f"{self.bucket!r}: {self._remedy}.",
                "AccessDenied",
            )
        return self._sender.send(request, self.bucket, lambda: url)

    def _rejection(self, response: Response, action: str) -> StoreRefused:
        if response.status in (400, 403) and store_time(response) >= self.urls.expires:
            return StoreRefused(
                f"The URLs of client {self.urls.client!r} expired at "
                f"{format_time(self.urls.expires)}: {self._remedy}.",
                URLS_EXPIRED,
            )
        if problem := wrong_region(response.code, response.region):
            message = f"The URLs of client {self.urls.client!r} {problem}: {self._remedy}."
            return StoreRefused(message, response.code)
        return response.error(self.bucket, action)

    def head(self, key: str) -> Response | None:
        """Return a response whose headers describe an object, or None if it does not exist.

        A URL signed for GET does not permit HEAD, so this reads one byte.
        """
        action = f"inspect {key!r}"
        response = self.ask(
            action, "GET", key, headers={"Range": "bytes=0-0"}, accept=(200, 206, 404, 416)
        )
        if response.status == 404:
            if response.code in ("NoSuchKey", ""):
                return None
            raise response.error(self.bucket, action)
        if response.status == 416:  # the object is empty
            response = self.ask(action, "GET", key)
        total = response.headers.get("Content-Range", "").rpartition("/")[2]
        size = total if response.status == 206 else str(len(response.body))
        if not size.isdecimal():
            raise StoreRefused(
                f"The store did not report the size of {key!r}: check that it is an S3 store.",
                "MalformedAnswer",
            )
        return response.as_head(size)

    def cut(self, key: str, size: int, part_bytes: int) -> tuple[int, str | None]:
        """Return a part size that suits the URLs, and their upload ID; ``part_bytes`` is ignored.

        Raises:
            UpdateError: The update is too large for the URLs.
        """
        del part_bytes
        multipart = self._multipart(key)
        if multipart is not None and multipart.is_fallback:
            multipart = None
        max_bytes = MAX_PUT_BYTES
        if multipart is not None and size > (part := _part_size(size, multipart)):
            capacity = multipart.part_bytes * len(multipart.parts)
            if size <= capacity:
                return part, multipart.upload_id
            max_bytes = max(max_bytes, capacity)
        if size > max_bytes:
            raise UpdateError(
                f"the update has {size:,} bytes, but the URLs of client {self.urls.client!r} "
                f"accept at most {max_bytes:,}: request URLs issued with a larger --up-to"
            )
        return max(size, 1), None

    def finest_cut(self, key: str, size: int) -> tuple[int, str | None]:
        """Like ``cut``, but with the smallest parts for which there are enough URLs."""
        multipart = self._multipart(key)
        if multipart is None or not multipart.parts:
            return super().finest_cut(key, size)
        needed = -(-size // len(multipart.parts))
        return max(needed, MIN_PART_BYTES), multipart.upload_id

    def has_write_quorum(self, key: str) -> bool | None:
        """Ask the MinIO behind a key's part URLs whether it can write at all.

        That takes no credentials. The result is None if a gateway does not pass on the request.
        """
        multipart = self._multipart(key)
        if multipart is None:
            return None
        url = f"{origin_of(multipart.complete)}/minio/health/cluster"
        timeouts = (self.retry_policy.connect, self.retry_policy.read)
        try:
            response = self._sender.connections.send("HEAD", url, {}, None, 0, timeouts)
        except NoResponse, StoreRefused:
            return None
        if response.status not in (200, 503) or "X-Minio-Write-Quorum" not in response.headers:
            return None
        return response.status == 200

    def _multipart(self, key: str) -> Multipart | None:
        update = self._index().updates.get((self.bucket, key))
        return None if update is None else update.multipart

    def _config_url(self, key: str) -> str | None:
        """Return the URL of the original of a config file that rounds copy next to each model."""
        for config_url in self.urls.config:
            if (self.bucket, key.removesuffix(config_url.name)) in self._index().model_folders:
                return config_url.url
        return None

    def _url(self, method: str, key: str, query: Mapping[str, str]) -> str | None:
        """Return the URL that permits a request, or None."""
        location = (self.bucket, key)
        if not query:
            if method == "GET":
                return self._index().reads.get(location) or self._config_url(key)
            update = self._index().updates.get(location)
            return update.put if method == "PUT" and update is not None else None
        multipart = self._multipart(key)
        if multipart is None or query.get("uploadId") != multipart.upload_id:
            return None
        match method, sorted(query):
            case "PUT", ["partNumber", "uploadId"]:
                number = int(query["partNumber"])
                # An edit of the series can shorten the list during an upload.
                return multipart.parts[number - 1] if number <= len(multipart.parts) else None
            case "POST", ["uploadId"]:
                return multipart.complete
            case "GET", ["uploadId"]:
                return multipart.list
        return None


def _part_size(size: int, multipart: Multipart) -> int:
    """Fit the parts to the update. Those of the URLs were chosen for the largest possible one."""
    needed = -(-size // max(1, len(multipart.parts)))
    preferred = part_size(size, is_on_aws=reaches_aws_directly(multipart.complete))
    return min(max(preferred, needed), multipart.part_bytes)


def url_sender(retry_policy: RetryPolicy | None = None, ca_file: str | None = None) -> Sender:
    """Create a sender that trusts ``ca_file``, or else ``AWS_CA_BUNDLE``. Raises StoreRefused."""
    return open_sender(retry_policy, ca_file or os.environ.get("AWS_CA_BUNDLE") or None)


def store_time(response: Response) -> float:
    """Return the Unix time by the store's clock, which decides when a URL expires."""
    return time.time() + (response.clock_offset or timedelta(0)).total_seconds()


def format_time(seconds: float) -> str:
    """Format a Unix time in UTC."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")

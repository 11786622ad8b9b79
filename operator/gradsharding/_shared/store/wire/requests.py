"""The retry loop of every request that clients, the CLI and the operator send to a store."""

from __future__ import annotations

import base64
import hashlib
import threading
import time
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from math import inf
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, urlsplit

from gradsharding._shared.store.wire.absence import NO_SUCH_BUCKET, Doubt
from gradsharding._shared.store.wire.connections import Lagged, NoResponse, TimedOut, origin_of
from gradsharding._shared.store.wire.error_mapping import (
    TOO_MANY_HEADERS,
    rejection_error,
    unreachable_error,
    write_error,
)
from gradsharding._shared.store.wire.gateway_limits import (
    METHOD_STATUSES,
    Breaks,
    PostIntercepted,
    is_break,
    time_limit_error,
)
from gradsharding._shared.store.wire.outages import Watch, probe
from gradsharding_reducer.network.retry_rules import (
    ENCRYPTED_ETAG,
    describe_interception,
    has_encrypted_etag,
    should_retry,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from contextlib import AbstractContextManager

    from gradsharding._shared.store.wire.connections import Connections
    from gradsharding._shared.store.wire.pinned_range import PinnedRange
    from gradsharding._shared.store.wire.response import Response
    from gradsharding._shared.store.wire.retry import RetryPolicy

MAX_BODY = 32 << 20

_MIN_READ_TIMEOUT = 10.0
"""Seconds. A deadline does not shorten the read timeout further, because many stores are this slow."""


@dataclass(frozen=True, slots=True)
class Request:
    """A request without its URL, which is signed again for each attempt.

    Attributes:
        action: What the request is for, such as ``read 'key'``. Error messages quote it.
        method: The HTTP method.
        headers: The headers to send.
        body: Bytes, or an iterable that can be read once per attempt.
        limit: The longest response body to accept, in bytes.
        until: No retry starts after this time of ``time.monotonic``.
        idempotent: If false, the request is retried only if it was never sent or was throttled.
        retry_codes: Further S3 error codes to retry.
        into: The range to read. Each attempt asks for the bytes that it still lacks.
        may_cut: If false, an attempt that lags is left to the timeouts, because it could do harm
            by taking effect after its repeat.
    """

    action: str
    method: str
    headers: Mapping[str, str] = field(default_factory=dict)
    body: Any = None
    limit: int = MAX_BODY
    until: float = inf
    idempotent: bool = True
    retry_codes: frozenset[str] = frozenset()
    into: PinnedRange | None = None
    may_cut: bool = True

    @property
    def is_streamed(self) -> bool:
        """Whether the body is an iterable, as that of an update or of one of its parts is."""
        return not isinstance(self.body, bytes | bytearray | memoryview | None)


class _Counter:
    def __init__(self) -> None:
        self.count = 0
        self._lock = threading.Lock()

    def increment(self) -> None:
        with self._lock:
            self.count += 1


LAGGED_REQUESTS = _Counter()
"""The requests that this process has repeated because their connection lagged."""


@dataclass(frozen=True, slots=True)
class Sender:
    """Sends requests with retries. Many threads may share one.

    Attributes:
        connections: The connections to use.
        policy: Timeouts and backoff.
        is_cancelled: Returns true if the calling thread no longer needs the response.
    """

    connections: Connections
    policy: RetryPolicy
    is_cancelled: Callable[[], bool] = lambda: False

    @property
    def absence_policy(self) -> RetryPolicy:
        """The backoff of a ``Doubt``. Only a MinIO reports something missing by mistake."""
        may_be_minio = self.connections.known_stores.may_be_minio
        return self.policy if may_be_minio else replace(self.policy, tries=1)

    def send(self, request: Request, bucket: str, sign: Callable[[], str]) -> Response:
        """Send a request until the store gives a definite response, and return that.

        Args:
            request: What to send.
            bucket: The bucket's name, for error messages.
            sign: Returns the URL for one attempt.

        Raises:
            StoreUnreachable: No attempt got a definite response.
            StoreRefused: The connection cannot work as configured.
        """
        watch = Watch()
        try:
            return self._send(request, bucket, sign, watch)
        finally:
            watch.stop()

    def _send(
        self, request: Request, bucket: str, sign: Callable[[], str], watch: Watch
    ) -> Response:
        policy = self.policy
        ambiguous = False
        failures = 0
        repeats = 0
        breaks = Breaks()
        while True:
            left = request.until - time.monotonic()
            requested_delay = 0.0
            timeouts = (policy.connect, min(policy.read, max(left, _MIN_READ_TIMEOUT)))
            url = sign()
            watch.start(origin_of(url), self.connections)
            headers = request.headers
            if request.into is not None:
                headers = {**headers, **request.into.headers()}
            started = time.monotonic()
            is_method_rejected = False
            try:
                with self._watched(request, url, headers, repeats):
                    response = self.connections.send(
                        request.method,
                        url,
                        headers,
                        request.body,
                        request.limit,
                        timeouts,
                        request.into,
                    )
            except Lagged:
                if self.is_cancelled():
                    cause = "the connection lagged"
                    raise unreachable_error(
                        origin_of(url), bucket, request.action, cause, ""
                    ) from None
                LAGGED_REQUESTS.increment()
                ambiguous = True
                repeats += 1
                continue
            except NoResponse as error:
                cause = error.cause
                origin = error.origin
                route = error.route
                if cause == TOO_MANY_HEADERS:
                    raise rejection_error(
                        origin, bucket, request.action, 200, cause, "", route
                    ) from None
                ambiguous |= error.was_sent
                may_retry = request.idempotent or not error.was_sent
                has_broken = error.was_sent and not isinstance(error, TimedOut)
            else:
                known_stores = self.connections.known_stores
                if not self._needs_retry(request, response):
                    known_stores.observe(response)
                    if not response.is_bare_404:
                        watch.responded()
                    if self._doubts_missing_bucket(request, bucket, url, response):
                        continue
                    if ambiguous:
                        return replace(response, follows_ambiguous_attempt=True)
                    return response
                is_intercepted = known_stores.is_intercepted(response, request.method)
                cause = response.code or f"HTTP {response.status}"
                if is_intercepted:
                    cause = describe_interception(response)
                elif has_encrypted_etag(response):
                    cause = ENCRYPTED_ETAG
                    ambiguous |= response.status < 300
                origin = response.origin
                route = response.route
                ambiguous |= is_intercepted or response.status >= 499  # Traefik's 499, and 5xx
                may_retry = request.idempotent or response.status in (429, 503)
                requested_delay = _requested_delay(response, policy)
                has_broken = is_break(response)
                is_method_rejected = is_intercepted and response.status in METHOD_STATUSES
            if has_broken and request.is_streamed:
                self._check_time_limit(origin, breaks, time.monotonic() - started)
            if request.into is not None and request.into.note_break():
                failures = 0  # a long range may break more often than a short one
            failures += 1
            is_failed_write = cause == "InternalError" and request.method in ("PUT", "POST")
            if not is_failed_write:  # or each successful read would announce the end of an outage
                watch.failed(cause)
            left = request.until - time.monotonic()
            if not may_retry or failures >= policy.tries or left <= 0 or self.is_cancelled():
                if is_failed_write:
                    raise write_error(origin, bucket, request.action)
                failure = unreachable_error(origin, bucket, request.action, cause, route)
                if is_method_rejected and request.method == "POST":
                    raise PostIntercepted(str(failure))
                raise failure
            policy.wait(failures, left, requested_delay)

    def expect_bucket(self, url: str) -> None:
        """Record that the bucket behind an invitation's URL has existed."""
        self._bucket_doubt("", url).was_seen = True

    def _bucket_doubt(self, bucket: str, url: str) -> Doubt:
        name = bucket or urlsplit(url).path  # an invitation does not name its bucket
        return self.connections.known_stores.bucket(origin_of(url), name).doubt

    def _doubts_missing_bucket(
        self, request: Request, bucket: str, url: str, response: Response
    ) -> bool:
        """Return whether to repeat a request that got NoSuchBucket, after pausing for that.

        Raises StoreUnreachable if no time is left to confirm that a known bucket is gone.
        """
        origin = origin_of(url)
        doubt = self._bucket_doubt(bucket, url)
        if response.status < 300 or response.status == 304 or response.no_such_key:
            doubt.record_presence()
        if response.code != NO_SUCH_BUCKET or doubt.confirms_absence(self.absence_policy):
            return False
        if not self.is_cancelled() and doubt.pause(self.policy, request.until):
            return True
        if doubt.was_seen:
            raise unreachable_error(origin, bucket, request.action, NO_SUCH_BUCKET, response.route)
        return False

    def _check_time_limit(self, origin: str, breaks: Breaks, age: float) -> None:
        """Record a broken upload, and raise TimeLimitExceeded if repeating it is futile."""
        if not breaks.add(age):
            return
        # A gateway whose store is down also fails each attempt after the same time.
        outage = probe(origin, self.connections, self.policy.connect)
        if outage in ("", "HTTP 404"):  # the gateway may route only the bucket's path
            raise time_limit_error(origin, age)

    def _needs_retry(self, request: Request, response: Response) -> bool:
        if response.code in request.retry_codes:
            return True
        is_known_store = response.origin in self.connections.known_stores
        return should_retry(response, request.method, is_known_store=is_known_store)

    def _watched(
        self, request: Request, url: str, headers: Mapping[str, str], repeats: int
    ) -> AbstractContextManager[None]:
        """Return the block in which an attempt is cut if it lags, or one that never cuts."""
        # Imported here, so that importing the client stays fast.
        from gradsharding_reducer.network.lag import range_length
        from gradsharding_reducer.network.store_folders import folder_of

        has_time = request.until - time.monotonic() > _MIN_READ_TIMEOUT
        may_cut = request.may_cut and request.idempotent and _may_cut(request.method, url)
        if not (has_time and may_cut) or folder_of(origin_of(url)):
            return nullcontext()
        if request.body is None:
            size = range_length(headers)
            return self.connections.watched(url, size, is_upload=False, repeats=repeats)
        size = int(headers.get("Content-Length") or len(request.body))
        return self.connections.watched(url, size, is_upload=True, repeats=repeats)


def content_md5(body: bytes) -> dict[str, str]:
    """Build the header by which the store verifies a body. AWS S3 accepts it only if it is signed."""
    digest = hashlib.md5(body, usedforsecurity=False).digest()
    return {"Content-MD5": base64.b64encode(digest).decode()}


def _may_cut(method: str, url: str) -> bool:
    """Check whether it is harmless if an attempt takes effect seconds after its repeat."""
    if method not in ("POST", "DELETE"):
        return True
    query = parse_qs(urlsplit(url).query, keep_blank_values=True)
    # A store may take minutes to join the parts, and a second Complete would race the first.
    is_completion = method == "POST" and "uploadId" in query
    # A late deletion would remove what has since been written to its key, as by a repeated round.
    is_deletion = "delete" in query or (method == "DELETE" and "uploadId" not in query)
    return not is_completion and not is_deletion


def _requested_delay(response: Response, policy: RetryPolicy) -> float:
    """Return the seconds in Retry-After. Without it, a 429 waits twice the first backoff: by default
    one second, the interval at which Cloudflare R2 accepts writes to one key."""
    seconds = response.headers.get("Retry-After", "")
    if seconds.isascii() and seconds.isdigit():
        return float(seconds)
    return 2 * policy.pause if response.status == 429 else 0.0

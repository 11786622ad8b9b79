"""How requests reach an S3 bucket: urllib3 sends them.

Each request is a presigned URL of ours, sent by this loop and no other. So every caller decides
whether its request may be repeated, and each try is signed anew, by the store's clock.
"""

from __future__ import annotations

import random
import re
import ssl
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import urllib3
from urllib3.exceptions import (
    ConnectTimeoutError,
    HTTPError,
    NewConnectionError,
    ReadTimeoutError,
    SSLError,
)

from gradsharding.errors import StoreRefused
from gradsharding.store import xml as s3_xml
from gradsharding.store.body import read_body
from gradsharding.store.clock import SKEW, clock_offset
from gradsharding.store.endpoint import of_aws
from gradsharding.store.refusal import TOO_MANY_HEADERS, is_about_headers, no_answer, refusal
from gradsharding.store.signatures import keep_out_of_logs
from gradsharding.store.signer import Signer

if TYPE_CHECKING:
    from collections.abc import Mapping

    from minio.credentials.providers import Provider

BUSY = frozenset({429, 500, 502, 503, 504})
"""Statuses that say nothing about the request itself."""

BUSY_CODES = frozenset({"InternalError", "SlowDown", "ServiceUnavailable", "RequestTimeout"})
"""The same of one object, where an answer is about many."""

MAX_XML = 6 << 20
"""A page of a thousand keys has less, and takes forty times as much memory when it is parsed."""

_LIFETIME = timedelta(minutes=15)
_REGION = re.compile(r"[a-z0-9-]{1,63}")


@dataclass(frozen=True)
class Answer:
    """An answer of the store. Its headers are found in whatever case they are asked for."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @cached_property
    def code(self) -> str:
        """The store's error code; empty when there is none that looks like one."""
        return s3_xml.error_code(self.body)

    @property
    def is_busy(self) -> bool:
        """Whether it says nothing about the request itself. S3 tells a body that stalled by a 400."""
        return self.status in BUSY or (self.status == 400 and self.code == "RequestTimeout")

    @property
    def no_such_key(self) -> bool:
        return self.status == 404 and self.code in ("NoSuchKey", "NoSuchVersion")


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How long to wait for a store, in seconds, and how often to ask it."""

    connect: float = 5.0
    read: float = 60.0
    """How long the store may be silent. The whole answer may take longer."""
    tries: int = 5
    pause: float = 0.5
    """The pause before the second try. It doubles from try to try."""

    def longest_pause(self, failures: int) -> float:
        """How many seconds to wait after so many failures, which count from 1."""
        return min(8.0, self.pause * 2.0 ** (failures - 1))

    def sleep(self, failures: int) -> None:
        """Wait for a random share of the pause, between half and all of it, so that many clients do
        not come back at once.
        """
        time.sleep(self.longest_pause(failures) * random.uniform(0.5, 1.0))  # noqa: S311


class _Told:
    """What the store has told of itself, which several addresses of one store share."""

    def __init__(self, region: str) -> None:
        self.region = region
        """The bucket's: until the store names another one, that which was given."""
        self.ahead_of_ours = timedelta(0)
        """Of its clock. Zero while they roughly agree."""

    def hear_region(self, answer: Answer, signed_for: str) -> bool:
        """Whether it refused what was signed for another region than the bucket's, which is known
        now."""
        named = answer.headers.get("x-amz-bucket-region", "")
        if answer.status < 300 or named == signed_for or not _REGION.fullmatch(named):
            return False
        self.region = named
        return True


class Transport:
    """Signed requests to one bucket, by many threads. Asks nobody when it is made.

    ``endpoint`` is ``http[s]://host[:port]``, None for AWS S3 of the region. Where the store names
    another ``region`` as the bucket's, it goes on there. ``addressing_style`` None: that of AWS S3
    is VirtualHost, and others have Path. Raises StoreRefused when endpoint, bucket name, region or
    certificates cannot be right.
    """

    def __init__(
        self,
        endpoint: str | None,
        bucket: str,
        region: str,
        credentials: Provider,
        ca_pem: str | None,
        retry_policy: RetryPolicy,
        addressing_style: str | None = None,
    ) -> None:
        self.bucket = bucket
        self.retry_policy = retry_policy
        self._endpoint = None if endpoint == of_aws(region) else endpoint
        self._credentials = credentials
        self._ca_pem = ca_pem
        self._addressing_style = addressing_style
        self._told = _Told(region)
        where = urlsplit(endpoint or of_aws(region))
        plain = where.scheme in ("http", "https") and where.hostname and where.path in ("", "/")
        if not plain or where.query or where.fragment or "@" in where.netloc:
            message = "The store's endpoint must be of the form http://host:port or https://host:port, without path or keys."
            raise StoreRefused(message, "InvalidEndpoint")
        self._pool = client_of(where.geturl(), ca_pem, retry_policy)
        self._made = self._signer_of(region)

    @property
    def origin(self) -> str:
        """Of the URLs: scheme, host and port."""
        return self._signer.origin

    def reached_at(self, endpoint: str) -> Transport:
        """The same bucket at another address. Raises StoreRefused when that cannot be one."""
        other = Transport(
            endpoint,
            self.bucket,
            self._told.region,
            self._credentials,
            self._ca_pem,
            self.retry_policy,
            self._addressing_style,
        )
        other._told = self._told
        return other

    def sign(self, method: str, key: str, query: Mapping[str, str], lifetime: timedelta) -> str:
        """A URL for this method, object and query, for 1 second to 7 days from now. An empty key
        means the bucket."""
        now = datetime.now(UTC) + self._told.ahead_of_ours
        return self._signer.sign(method, key, query, lifetime, now)

    def ask(
        self,
        action: str,
        method: str,
        key: str = "",
        query: Mapping[str, str] | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        body: bytes | None = None,
        limit: int = MAX_XML,
        once: bool = False,
    ) -> Answer:
        """The store's answer of at most ``limit`` bytes, of any status but a busy one. ``action``
        is for the messages.

        A connection that fails, a 429 or a 5xx is asked again. Not so with ``once``: then nothing
        that may have reached the store is repeated, and a busy answer is returned. Raises
        StoreUnreachable when there was no answer.
        """
        cause = ""
        for failures in range(self.retry_policy.tries):
            if failures:
                self.retry_policy.sleep(failures)
            offset, region = self._told.ahead_of_ours, self._told.region
            url = self.sign(method, key, query or {}, _LIFETIME)
            try:
                answer = self._send(method, url, headers or {}, body, limit)
            except (NewConnectionError, ConnectTimeoutError) as error:
                cause = _cause(error)  # nothing was sent: that may always be repeated
            except HTTPError as error:
                self._check_certificate(error)
                if is_about_headers(error):
                    raise refusal(self.origin, self.bucket, action, 200, TOO_MANY_HEADERS) from None
                cause = _cause(error)
                if once:
                    break
            else:
                if answer.status == 403 and abs(self._told.ahead_of_ours - offset) > SKEW:
                    continue  # refused for our clock, which is corrected now
                if self._told.hear_region(answer, region):
                    continue  # nothing was done
                if once or not answer.is_busy:
                    return answer
                cause = answer.code or f"HTTP {answer.status}"
        raise no_answer(self.origin, self.bucket, action, cause)

    @property
    def _signer(self) -> Signer:
        """For the region that is known by now."""
        if self._made.region != self._told.region:
            self._made = self._signer_of(self._told.region)
        return self._made

    def _signer_of(self, region: str) -> Signer:
        return Signer(
            self._endpoint,
            self.bucket,
            region,
            self._credentials,
            self._addressing_style,
            self._pool,
        )

    def _send(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None, limit: int
    ) -> Answer:
        sent = datetime.now(UTC)
        response = self._pool.urlopen(
            method, url, body=body, headers=headers, redirect=False, preload_content=False
        )
        self._told.ahead_of_ours = clock_offset(
            response.headers.get("Date", ""), sent, datetime.now(UTC)
        )
        received = b""
        try:
            received = read_body(response, limit)
        finally:
            response.close() if len(received) > limit else response.release_conn()
        if len(received) > limit:
            message = f"The store {self.origin} sent more than the {limit} bytes that were asked for: check the endpoint."
            raise StoreRefused(message, "TooLong")
        return Answer(response.status, response.headers, received)

    def _check_certificate(self, error: HTTPError) -> None:
        if (
            isinstance(error, SSLError)
            and error.args
            and isinstance(error.args[0], ssl.SSLCertVerificationError)
        ):
            mend = "give the certificate of its CA, or mend the host name"
            message = f"The certificate of the store {self.origin} is not trusted: {mend}."
            raise StoreRefused(message, "CertificateNotTrusted") from None


@lru_cache(maxsize=64)
def trust_of(ca_pem: str | None) -> ssl.SSLContext:
    """What connections trust. Buckets with the same certificates share one context, since each
    context holds a megabyte of them.
    """
    trust = ssl.create_default_context()
    if ca_pem is not None:
        try:
            trust.load_verify_locations(cadata=ascii_of(ca_pem))
        except (ssl.SSLError, ValueError):
            raise StoreRefused(
                "The store's CA certificate is not PEM: give the text of a ca.crt.",
                "InvalidCertificate",
            ) from None
    return trust


def ascii_of(pem: str) -> str:
    """Certificates without the letters that only their comments have: ``ssl`` takes none."""
    return pem.encode("ascii", "ignore").decode()


def client_of(endpoint: str, ca_pem: str | None, retry_policy: RetryPolicy) -> urllib3.PoolManager:
    """Sends requests to this endpoint, each once."""
    keep_out_of_logs()
    return urllib3.PoolManager(
        maxsize=64,
        retries=False,
        timeout=urllib3.Timeout(connect=retry_policy.connect, read=retry_policy.read),
        ssl_context=trust_of(ca_pem) if endpoint.startswith("https://") else None,
    )


def _cause(error: HTTPError) -> str:
    """The cause in our own words, since those of urllib3 contain the URL with its signature."""
    match error:
        case NewConnectionError():
            return "no connection"
        case ConnectTimeoutError():
            return "connecting took too long"
        case ReadTimeoutError():
            return "no answer in time"
        case SSLError():
            return "TLS failed"
        case _:
            return "the connection broke"

"""How a client's requests reach the store: urllib3 sends them, and one retry policy says what is
asked again.
"""

from __future__ import annotations

import random
import time
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from gradsharding.client.parallel import is_given_up
from gradsharding.errors import StoreRefused, StoreUnreachable
from gradsharding.store import xml as s3_xml
from gradsharding.store.body import read_body
from gradsharding.store.refusal import TOO_MANY_HEADERS, is_about_headers, no_answer, refusal
from gradsharding.store.signatures import keep_out_of_logs

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Mapping

_BUSY = frozenset({429, 500, 502, 503, 504})
"""Statuses that say nothing about the request itself."""

_AGAIN = frozenset({"RequestTimeout", "ConditionalRequestConflict", "OperationAborted"})
"""Codes that say the same: the last two mean that another writer of the key was at it."""

_MAX_BODY = 32 << 20

_LEAST_SECONDS = 10.0
"""The store may be silent for so long even when a request has to end sooner: many are that slow."""


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How long to wait for the store, in seconds, and how often to ask it."""

    connect: float = 10.0
    read: float = 120.0
    """How long the store may be silent. The whole answer may take longer."""

    tries: int = 6
    pause: float = 0.5
    """The pause before the second try, which doubles from try to try up to 15 seconds."""

    def wait(self, failures: int, left: float = inf) -> None:
        """Between half and all of the pause, so that many clients do not come back at once, and no
        longer than what is ``left``."""
        longest = min(15.0, self.pause * 2.0 ** (failures - 1))
        time.sleep(min(left, longest * random.uniform(0.5, 1.0)))  # noqa: S311


@dataclass(frozen=True, slots=True)
class Answer:
    """What the store said."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def etag(self) -> str:
        """Without quotes; empty when there is none."""
        return s3_xml.bare(self.headers.get("ETag", ""))

    @property
    def code(self) -> str:
        """The store's code of an error."""
        return s3_xml.error_code(self.body) if self.status >= 300 else ""


class Requests:
    """Sends requests from many threads, over connections that are kept."""

    def __init__(self, policy: RetryPolicy, ca_file: str | None = None) -> None:
        import urllib3

        keep_out_of_logs()
        self._policy = policy
        self._pool = urllib3.PoolManager(
            maxsize=32,
            retries=False,
            ssl_context=_trust(ca_file) if ca_file else None,
        )

    def ask(
        self,
        action: str,
        method: str,
        sign: Callable[[], str],
        *,
        headers: Mapping[str, str] | None = None,
        body: Any = None,
        limit: int = _MAX_BODY,
        where: str = "",
        until: float = inf,
    ) -> Answer:
        """The answer, of any status but a busy one. Each try has a URL of its own from ``sign``, and
        none begins after ``until`` but the first, by the monotonic clock.

        Raises StoreUnreachable when there was none. No message holds a URL, since URLs are signed.
        """
        import ssl

        import urllib3

        cause, origin = "", ""
        for failures in range(self._policy.tries):
            left = until - time.monotonic()
            if failures:
                if left <= 0 or is_given_up():
                    break
                self._policy.wait(failures, left)
            url = sign()
            parts = urlsplit(url)
            origin = f"{parts.scheme}://{parts.hostname}" + (f":{parts.port}" if parts.port else "")
            try:
                response = self._pool.request(
                    method,
                    url,
                    body=body,
                    headers=dict(headers or {}),
                    redirect=False,
                    timeout=urllib3.Timeout(
                        connect=self._policy.connect,
                        read=min(self._policy.read, max(left, _LEAST_SECONDS)),
                    ),
                    preload_content=False,
                )
                try:
                    content = read_body(response, limit)
                    if len(content) > limit:
                        response.close()
                        raise StoreRefused(
                            f"The store {origin} sent more than was asked for when asked to {action}: check the endpoint.",
                            "TooLong",
                        )
                finally:
                    response.release_conn()
            except urllib3.exceptions.SSLError as error:
                if not (error.args and isinstance(error.args[0], ssl.SSLCertVerificationError)):
                    cause = "TLS failed"
                    continue
                raise StoreRefused(
                    f"The certificate of the store {origin} is not trusted: give the file of its CA.",
                    "CertificateNotTrusted",
                ) from None
            except urllib3.exceptions.LocationValueError:
                raise StoreRefused(
                    "The URL of the store is not one: check it.", "InvalidURL"
                ) from None
            except (urllib3.exceptions.NewConnectionError, urllib3.exceptions.ConnectTimeoutError):
                cause = "no connection"
            except urllib3.exceptions.ReadTimeoutError:
                cause = "no answer in time"
            except urllib3.exceptions.HTTPError as error:
                if is_about_headers(error):
                    raise refusal(origin, where, action, 200, TOO_MANY_HEADERS) from None
                cause = "the connection broke"
            else:
                answer = Answer(response.status, response.headers, content)
                if answer.status not in _BUSY and answer.code not in _AGAIN:
                    return answer
                cause = answer.code or f"HTTP {answer.status}"
        raise no_answer(origin, where, action, cause)


def _trust(ca_file: str) -> ssl.SSLContext:
    """The certificates of a file beside those of the system."""
    import ssl

    context = ssl.create_default_context()
    try:
        context.load_verify_locations(ca_file)
    except (OSError, ValueError):
        raise StoreRefused(
            f"The CA file {ca_file} cannot be read as PEM: mend it, or unset AWS_CA_BUNDLE.",
            "CaBundle",
        ) from None
    return context


def refused(
    answer: Answer, origin: str, where: str, action: str
) -> StoreRefused | StoreUnreachable:
    """The error for a clear no."""
    code = answer.code or ("MalformedAnswer" if answer.status < 300 else "")
    region = answer.headers.get("x-amz-bucket-region", "")
    return refusal(origin, where, action, answer.status, code, region)

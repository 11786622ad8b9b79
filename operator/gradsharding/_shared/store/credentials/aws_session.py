"""A botocore session that keeps the store's settings away from other AWS services."""

import logging
import os
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import botocore.session
from botocore.config import Config
from botocore.credentials import RefreshableCredentials
from botocore.exceptions import BotoCoreError
from botocore.httpsession import get_cert_path

from gradsharding._shared.store.credentials.aws_config import Profile

_log = logging.getLogger("gradsharding.botocore")  # the command line prints this logger's warnings


class ServiceSession(botocore.session.Session):
    """A session for STS, SSO and Lambda, including the clients that credential providers create.

    ``AWS_ENDPOINT_URL`` and a profile's ``endpoint_url`` name the store, which must not receive
    identity tokens. Only an endpoint that is configured for the service itself applies.
    ``AWS_CA_BUNDLE`` may hold only the store's CA, so the public roots stay trusted.
    """

    def __init__(self, selected: Profile, profile: str | None = None) -> None:
        super().__init__(profile=profile)
        self._selected = selected

    def create_client(self, service_name: str, **options: Any) -> Any:  # type: ignore[override]
        """Create a client. Raises StoreRefused if the service's configured endpoint is invalid."""
        own = Config(ignore_configured_endpoint_urls=True)  # type: ignore[call-arg]
        options["config"] = (options.get("config") or own).merge(own)
        if "endpoint_url" not in options:
            service = service_name.replace("-", "_")
            options["endpoint_url"] = self._selected.endpoint(service, shared=False)
        client: Any = super().create_client(service_name, **options)
        if os.environ.get("AWS_CA_BUNDLE"):
            with using_internals("AWS_CA_BUNDLE must also contain the public root certificates"):
                _trust_public_roots(client._endpoint.http_session)
        with using_internals("connections to AWS open more slowly"):
            _load_certificates_once(client._endpoint.http_session)
        return client


class RefreshFailed(BotoCoreError):
    """Credentials have expired, because their service could not refresh them."""

    fmt = "the credentials have expired and could not be refreshed"


def reject_when_expired(found: Any) -> None:
    """Make credentials raise RefreshFailed instead of returning expired keys.

    From 1.45, botocore only logs a failed refresh unless it knows the cause to be permanent. AWS
    would then reject the old keys, and a brief outage would look like a refusal.
    """
    # EC2 may keep an instance role's keys valid during an outage of its metadata service.
    if not isinstance(found, RefreshableCredentials) or found.method == "iam-role":
        return
    freeze = found.get_frozen_credentials

    def freeze_unexpired() -> Any:
        frozen = freeze()
        if found.refresh_needed(refresh_in=0):
            raise RefreshFailed
        return frozen

    found.get_frozen_credentials = freeze_unexpired  # type: ignore[method-assign]


@contextmanager
def using_internals(consequence: str) -> Iterator[None]:
    """Warn and continue if a private attribute is missing, which any botocore release may cause."""
    try:
        yield
    except AttributeError as error:
        _log.warning(
            "botocore %s lacks %s, so %s. To avoid this, upgrade gradsharding or install an "
            "earlier botocore",
            botocore.__version__,
            error.name,
            consequence,
        )


def _trust_public_roots(http: Any) -> None:
    """Extend the TLS contexts of a client, because botocore accepts only one bundle."""
    plain = http._get_ssl_context

    def with_public_roots() -> Any:
        context = plain()
        context.load_verify_locations(get_cert_path(True))
        return context

    http._get_ssl_context = with_public_roots  # botocore calls it later for proxies
    http._manager.connection_pool_kw["ssl_context"] = with_public_roots()


def _load_certificates_once(http: Any) -> None:
    """Load the CA bundle for each connection pool of a client, instead of for each connection.

    Parsing it takes ten times as long as the handshake, and a round opens a connection per shard.
    """
    configure = http._setup_ssl_cert
    configured = weakref.WeakSet[Any]()
    lock = threading.Lock()

    def configure_once(pool: Any, url: str, verify: bool | str) -> None:
        with lock:
            if pool in configured:
                return
            configure(pool, url, verify)
            configured.add(pool)
            # The connection to an HTTPS proxy has a context of its own, which needs the file.
            has_tls_proxy = pool.proxy is not None and pool.proxy.scheme == "https"
            if pool.ca_certs and not has_tls_proxy:
                with suppress(OSError):  # urllib3 reports an unusable bundle when it connects
                    pool.conn_kw["ssl_context"].load_verify_locations(pool.ca_certs)
                    pool.ca_certs = None

    http._setup_ssl_cert = configure_once

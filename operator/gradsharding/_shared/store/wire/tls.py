"""TLS contexts for connections to a store, and the errors of a failed handshake."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding.errors import StoreRefused, StoreUnreachable
from gradsharding_reducer.network.certificates import (
    certificate_advice,
    is_out_of_date,
    may_lack_ca,
    trust_ca,
)

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable


_HOW_TO_TRUST = (
    "provide the certificate of the CA that signed it (AWS_CA_BUNDLE, or spec.store.caSecretName "
    "in a cluster)"
)


class UnknownCa(StoreRefused):
    """This machine does not trust a certificate, but one that knows its CA may."""


class OutOfDate(StoreRefused, StoreUnreachable):
    """A certificate has expired or is not valid yet, which callers treat as an outage."""


@lru_cache(maxsize=64)
def context_from_pem(ca_pem: str | None) -> ssl.SSLContext:
    """Return a context that trusts the system's CAs and those in ``ca_pem``.

    Contexts are shared, because each one holds a megabyte of certificates.

    Raises:
        StoreRefused: ``ca_pem`` is not PEM.
    """
    import ssl

    context = ssl.create_default_context()
    if ca_pem is not None:
        try:
            trust_ca(context, pem=ascii_of(ca_pem))
        except ssl.SSLError, ValueError:
            raise StoreRefused(
                "The store's CA certificate is not PEM: provide the text of a ca.crt file.",
                "InvalidCertificate",
            ) from None
    return context


def context_from_file(ca_file: str) -> ssl.SSLContext:
    """Return a context that trusts the system's CAs and those in a file.

    Raises:
        StoreRefused: The file cannot be read as PEM.
    """
    path = Path(ca_file)
    try:
        # A pipe can be read only once, so its context is never shared.
        version = path.read_bytes() if path.is_file() else object()
        return _shared_context(ca_file, version)
    except OSError, ValueError:
        raise StoreRefused(
            f"The CA file {ca_file} cannot be read as PEM: fix it, or unset AWS_CA_BUNDLE.",
            "CaBundle",
        ) from None


def following_file[T](
    ca_file: str, first: Callable[[], T], read: Callable[[str], T]
) -> Callable[[], T]:
    """Return a function that gives ``read`` of a file's current content, so a CA can be rotated.

    If the file is a pipe, is being replaced, or has been deleted, it gives the last result again,
    or else calls ``first``.
    """
    path = Path(ca_file).absolute()
    owner = _owner(path)
    last: T | None = None

    def current() -> T:
        nonlocal last
        # Anyone can create a file under the name of a deleted temporary one.
        if owner is not None and _owner(path) == owner:
            with suppress(StoreRefused):
                last = read(str(path))
        return first() if last is None else last

    return current


def _owner(path: Path) -> int | None:
    with suppress(OSError):
        return path.stat().st_uid if path.is_file() else None
    return None


@lru_cache(maxsize=4)
def _shared_context(ca_file: str, _version: object) -> ssl.SSLContext:
    """Parse each version of a file once, which takes longer than a small model's whole round."""
    import ssl

    context = ssl.create_default_context()
    trust_ca(context, file=ca_file)
    return context


def ascii_of(pem: str) -> str:
    """Remove non-ASCII characters, which ``ssl`` rejects. They occur only in comments."""
    return pem.encode("ascii", "ignore").decode()


def failed_check(error: ssl.SSLCertVerificationError) -> str:
    """Return OpenSSL's reason for rejecting a certificate."""
    return (getattr(error, "verify_message", "") or "no reason given").rstrip(".")


def untrusted(origin: str, error: ssl.SSLCertVerificationError, route: str) -> StoreRefused:
    """Build the error for a certificate that failed verification, with OpenSSL's reason."""
    kind = UnknownCa if may_lack_ca(error) else StoreRefused
    if is_out_of_date(error):
        kind = OutOfDate
    return kind(
        f"The certificate of the store {origin} is not trusted ({failed_check(error)}): "
        f"{certificate_advice(error, _HOW_TO_TRUST)}.{route}",
        "CertificateNotTrusted",
    )

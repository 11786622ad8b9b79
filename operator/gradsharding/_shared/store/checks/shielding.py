"""Run the checks that decide whether the members of a series can reach each other's objects."""

from __future__ import annotations

import ipaddress
import uuid
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, NoReturn
from urllib.parse import urlsplit

from gradsharding._shared.store.checks import FACTS, Bench, Result, Untried, examine
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

if TYPE_CHECKING:
    from collections.abc import Mapping

    import urllib3

    from gradsharding._shared.store import Bucket

_CHECKS = ("urls-copy-nothing", "minio-policy")
_INTERNAL_DOMAINS = (".svc", ".svc.cluster.local", ".internal")


class Shielding(NamedTuple):
    """Why the store has not passed the checks, if so. One that could not run proves nothing."""

    problem: str = ""
    is_proven: bool = False

    @property
    def warnings(self) -> tuple[ModelWarning, ...]:
        """The problem as a warning, if there is one."""
        code = WarningCode.MEMBERS_NOT_SHIELDED
        return (ModelWarning(code, self.problem),) if self.problem else ()

    def fault(self, endpoint: str | None) -> str:
        """Say how the updates of sites that use this address would be exposed, if that is certain."""
        faults = [self.problem] if self.is_proven else []
        if endpoint is not None and _is_readable_in_transit(endpoint):
            faults.append(
                f"sites would send their updates to {urlsplit(endpoint).hostname} unencrypted: "
                "serve the store over HTTPS, and set store.publicEndpoint to that address"
            )
        return ". Also, ".join(faults)


def is_local(endpoint: str) -> bool:
    """Check whether an address leads to this machine."""
    host = urlsplit(endpoint).hostname or ""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
    return address.is_loopback or address.is_unspecified


def _is_readable_in_transit(endpoint: str) -> bool:
    """Accept plain HTTP within a machine, or with a name that only a private network resolves."""
    url = urlsplit(endpoint)
    host = (url.hostname or "").removesuffix(".")
    is_bare_name = "." not in host and ":" not in host
    is_internal = is_bare_name or host.endswith(_INTERNAL_DOMAINS) or is_local(endpoint)
    return url.scheme == "http" and not is_internal


def examine_shielding(bench: Bench) -> Shielding:
    """Run the checks. Raises StoreError if none can run."""
    findings = examine(bench, facts=[fact for fact in FACTS if fact.name in _CHECKS])
    failed = [finding for finding in findings if finding.result is not Result.HOLDS]
    if not failed:
        return Shielding()
    causes = " and ".join(f"{found.fact.name} ({found.saw.rstrip('.')})" for found in failed)
    proofs = [finding for finding in failed if finding.is_exposed]
    fix = (proofs or failed)[0].mend or "run gradsharding doctor for details"
    message = f"members are not shielded from each other, because the store fails {causes}: {fix}"
    return Shielding(message, is_proven=bool(proofs))


def check_shielding(bucket: Bucket, folder: str, public_endpoint: str | None) -> Shielding:
    """Like ``examine_shielding``, with no connections but those of an open S3 bucket."""
    assert isinstance(bucket, S3Bucket)
    prefix = f"{folder}{uuid.uuid4().hex}/"
    web = _BucketClient(bucket)
    bench = Bench(
        bucket,
        prefix,
        web,
        _no_metadata,
        bucket,
        authorize=bucket.authorize,
        connections=bucket.connections,
        public_endpoint=public_endpoint,
    )
    return examine_shielding(bench)


@dataclass(frozen=True, slots=True)
class _BucketClient:
    """A plain client would bypass the operator's validation of addresses and limit on responses."""

    bucket: S3Bucket

    def request(
        self, method: str, url: str, *, body: bytes | None, headers: Mapping[str, str]
    ) -> urllib3.BaseHTTPResponse:
        import urllib3

        response = self.bucket.send_signed(method, url, body, headers)
        return urllib3.HTTPResponse(response.body, response.headers, response.status)


def _no_metadata(*_arguments: object) -> NoReturn:
    raise Untried("this connection writes no metadata")

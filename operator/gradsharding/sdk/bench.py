"""Open the clients with which the compatibility checks access a store."""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from gradsharding.sdk.connections import certificates, credentials, open_client
from gradsharding.store.checks import Bench
from gradsharding.store.endpoint import aws_endpoint
from gradsharding.store.retry import COORDINATOR_POLICY
from gradsharding.store.s3 import S3Bucket
from gradsharding.store.transport import client_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from gradsharding.api.spec import RoundSpec

_SMALL_PAGE_SIZE = 3


@dataclass(frozen=True, slots=True)
class CheckTarget:
    """A folder of a bucket in which checks may write. Without an endpoint, it is on AWS S3."""

    endpoint: str | None
    region: str
    bucket: str
    folder: str
    addressing_style: str | None = None
    spec: RoundSpec | None = field(default=None, compare=False, repr=False)
    """The round whose file may contain the credentials and certificates."""


def open_bench(target: CheckTarget, profile: str | None) -> Bench:
    """Open the clients. Raises StoreRefused without credentials or for an invalid target."""
    provider, ca_pem = credentials(profile, target.spec), certificates(target.spec)
    connect = partial(
        S3Bucket.connect,
        target.endpoint,
        target.bucket,
        target.region,
        provider,
        ca_pem,
        addressing_style=target.addressing_style,
    )
    bucket = connect()
    endpoint = target.endpoint or aws_endpoint(target.region)
    client = open_client(
        target.bucket, endpoint, target.region, profile, target.addressing_style, target.spec
    )

    def put(key: str, body: bytes, metadata: Mapping[str, str]) -> None:
        signed = {f"x-amz-meta-{name}": value for name, value in metadata.items()}
        client.ask(f"write {key!r} with metadata", "PUT", key, signed=signed, body=body)

    def put_signed(key: str, body: bytes, headers: Mapping[str, str]) -> None:
        client.ask(f"write {key!r}", "PUT", key, signed=headers, body=body)

    folder = f"{target.folder}{uuid.uuid4().hex}/"
    paged = connect(page_size=_SMALL_PAGE_SIZE)
    web = client_of(bucket.origin, ca_pem, COORDINATOR_POLICY)
    return Bench(bucket, folder, web, put, paged, put_signed=put_signed)

"""The benchmark's bucket on MinIO, and what coordinators and sites do in it."""

from __future__ import annotations

import base64
import hmac
import json
import time
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import urllib3
from minio import Minio
from suites.many_series import figures, workload

from gradsharding._coordinator.series.access import MemberServices
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.update_key import update_key
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import parse_series

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterable

_INVITATION_SECONDS = 7 * 86400


class Store:
    """One bucket for all series. Thread-safe."""

    def __init__(self, endpoint: str, keys: tuple[str, str], name: str) -> None:
        self.endpoint = endpoint
        self.keys = keys
        self.bucket = S3Bucket.connect(endpoint, name, workload.REGION, static(*keys))
        address = urlsplit(endpoint)
        secure = address.scheme == "https"
        self._minio = Minio(address.netloc, *keys, secure=secure, region=workload.REGION)

    def create(self) -> None:
        """Create the bucket. Fails if it exists."""
        self._minio.make_bucket(self.bucket.name)

    def remove(self) -> None:
        """Delete the bucket with its objects."""
        # The client has no method for this header, which saves deleting each object.
        self._minio._execute("DELETE", self.bucket.name, headers={"x-minio-force-delete": "true"})

    def prepare(self, series: str) -> dict[str, Any]:
        """Upload a series' initial model, invite its members and return its resource."""
        bucket = self.bucket
        resource = workload.resource(series, self.endpoint, bucket.name)
        bucket.put(workload.model_key(series, 0), workload.initial_model())
        # The SDK's ``invite`` would check the store once per member.
        services = MemberServices(parse_series(resource), bucket, bucket, bucket)
        for member in workload.MEMBERS:
            services.invite(member, _INVITATION_SECONDS, replaces=False)
        return resource

    def deliver(self, series: str, number: int, members: Iterable[str]) -> float:
        """Upload the updates of some members, and return the Unix time at which that ended."""
        prefix = workload.updates_prefix(series, number)
        for member in members:
            self.bucket.put(update_key(prefix, member), workload.update(series, number, member))
        return time.time()

    def current_round(self, series: str) -> int:
        """Return the round that the pointer names, or 0 if there is no pointer yet."""
        key = workload.pointer_key(series)
        body = self.bucket.get(key)
        return 0 if body is None else Pointer.from_json(body, key).round

    def finished(self, number: int, names: Iterable[str]) -> dict[str, float]:
        """Return the Unix time of a round's manifest, for each of the series that has one."""
        times = {}
        for name in names:
            key = workload.model_key(name, number) + MANIFEST_SUFFIX
            # A HEAD request, or our own listing, would round the time to seconds.
            for entry in self._minio.list_objects(self.bucket.name, key):
                if entry.last_modified is not None:
                    times[name] = entry.last_modified.timestamp()
        return times

    def is_exact(self, series: str, number: int) -> bool:
        """Return whether a round's model exists and equals NumPy's."""
        model = self.bucket.get(workload.model_key(series, number))
        return model is not None and workload.is_exact(series, number, model)

    def requests(self) -> Counter[str]:
        """Return the S3 requests that MinIO has served, by operation."""
        url = f"{self.endpoint}/minio/metrics/v3/api/requests"
        headers = {"Authorization": f"Bearer {self._metrics_token()}"}
        response = urllib3.request("GET", url, headers=headers, timeout=60)
        if response.status != 200:
            raise SystemExit(f"{url} responded with {response.status}: use MinIO's root user")
        return figures.counts(response.data.decode(), "minio_api_requests_total", "name")

    def _metrics_token(self) -> str:
        """Return a token like that of ``mc admin prometheus generate``."""
        access_key, secret_key = self.keys
        header = {"alg": "HS512", "typ": "JWT"}
        claims = {"iss": "prometheus", "sub": access_key, "exp": int(time.time()) + 600}
        signed = ".".join(_encoded(json.dumps(part).encode()) for part in (header, claims))
        signature = hmac.digest(secret_key.encode(), signed.encode(), "sha512")
        return f"{signed}.{_encoded(signature)}"


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")

"""The response of a store, and what its status and error code mean."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import cached_property

from gradsharding._shared.store.wire import xml as s3_xml
from gradsharding._shared.store.wire.error_mapping import rejection_error
from gradsharding.errors import StoreRefused
from gradsharding_reducer.network import retry_rules

METADATA_PREFIX = "x-amz-meta-"

UPLOAD_GONE_CODES = frozenset({"NoSuchUpload", "NoSuchKey"})
"""Error codes of a request to a multipart upload that has ended. Ceph RGW uses both."""

_CEPH_REQUEST_ID = re.compile(r"tx[0-9a-f]{21}-[0-9a-f]{10}")


@dataclass(frozen=True)
class Response:
    """One HTTP response of the store.

    Attributes:
        status: The HTTP status.
        headers: The headers. Lookups ignore case.
        body: The whole body.
        origin: ``scheme://host[:port]`` of the request, for error messages.
        route: A sentence that names the proxy, or empty for a direct connection.
        clock_offset: The store's clock minus ours, or None without a Date header.
        follows_ambiguous_attempt: An earlier attempt of this request may have taken effect.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    origin: str = ""
    route: str = ""
    clock_offset: timedelta | None = None
    follows_ambiguous_attempt: bool = False

    @property
    def etag(self) -> str:
        """The ETag without quotes, or empty."""
        return s3_xml.bare(self.headers.get("ETag", ""))

    @property
    def region(self) -> str:
        """The region that the store names for the bucket, or empty. It is not validated."""
        return self.headers.get("x-amz-bucket-region", "")

    @property
    def size(self) -> int:
        """The size of the object, in the response to a HEAD request."""
        return int(self.headers["Content-Length"])

    @property
    def metadata(self) -> dict[str, str]:
        """The object's user metadata, with lower-case names and no ``x-amz-meta-``."""
        return {
            name.lower().removeprefix(METADATA_PREFIX): value
            for name, value in self.headers.items()
            if name.lower().startswith(METADATA_PREFIX)
        }

    @property
    def encryption(self) -> str:
        """The object's server-side encryption. ``AES256`` (SSE-S3) also stands for none."""
        return self.headers.get("x-amz-server-side-encryption", "AES256")

    @property
    def has_md5_etag(self) -> bool:
        """Whether the ETag is the content's MD5: not for multipart, SSE-KMS or SSE-C objects."""
        has_customer_key = "x-amz-server-side-encryption-customer-algorithm" in self.headers
        is_encrypted = self.encryption != "AES256" or has_customer_key
        return re.fullmatch("[0-9a-f]{32}", self.etag) is not None and not is_encrypted

    def has_size(self, size: int) -> bool:
        """Check the size of the object. Unlike ``size``, this tolerates a missing header."""
        return self.headers.get("Content-Length") == str(size)

    def as_head(self, size: str) -> Response:
        """Turn the response to a GET into that of a HEAD request for an object of this size."""
        from urllib3 import HTTPHeaderDict

        headers = HTTPHeaderDict(self.headers)
        headers["Content-Length"] = size
        return replace(self, status=200, headers=headers, body=b"")

    @cached_property
    def code(self) -> str:
        """The S3 error code of an error status, or empty.

        The body of a success is not parsed: it may be an object that looks like an error.
        """
        return s3_xml.error_code(self.body) if self.status >= 300 else ""

    @property
    def is_transient(self) -> bool:
        """Whether the store was overloaded or timed out."""
        return retry_rules.is_transient(self)

    @property
    def no_such_key(self) -> bool:
        """Whether the store reports that the object or version does not exist."""
        return self.status == 404 and self.code in ("NoSuchKey", "NoSuchVersion")

    @property
    def is_bare_404(self) -> bool:
        """Whether this is a 404 without any sign of S3, which proves nothing about the key."""
        return retry_rules.is_bare_404(self)

    @property
    def is_from_ceph(self) -> bool:
        """Whether the request ID has Ceph RGW's format. Older gateways send no Server header."""
        return _CEPH_REQUEST_ID.match(self.headers.get("x-amz-request-id", "")) is not None

    @property
    def rules_out_minio(self) -> bool:
        """Whether another store has identified itself. A proxy's name proves nothing."""
        server = self.headers.get("Server", "")
        return self.is_from_ceph or server.startswith(("AmazonS3", "SeaweedFS", "Folder"))

    def error(self, bucket: str, action: str, code: str = "") -> StoreRefused:
        """Build the error for a response that the caller does not accept.

        Args:
            bucket: The bucket of the request.
            action: What the request was for, such as ``read 'key'``.
            code: Overrides the response's error code.
        """
        code = code or self.code or ("MalformedAnswer" if self.status < 300 else "")
        return rejection_error(
            self.origin, bucket, action, self.status, code, self.region, self.route, self.body
        )

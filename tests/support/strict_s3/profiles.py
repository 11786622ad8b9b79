"""The rules of each provider. A rule takes a request and ``forward``, and returns the response."""

import re
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import datetime

from support.strict_s3 import ceph
from support.strict_s3.kms import OpaqueETags
from support.strict_s3.messages import element, error, with_header


@dataclass(frozen=True)
class Limits:
    """Reject a request beyond the limits that AWS and R2 share. Only the metadata limit differs.

    Sources: Amazon S3 API reference (UploadPart, DeleteObjects, error responses); Cloudflare R2
    documentation, "Limits" and "Error codes".
    """

    metadata_bytes: int

    def __call__(self, request, forward):
        metadata = sum(
            len(name) - len("x-amz-meta-") + len(value)
            for name, value in request.headers.items()
            if name.lower().startswith("x-amz-meta-")
        )
        if request.method == "PUT" and request.key and "Content-Length" not in request.headers:
            return error(411, "MissingContentLength", "Content-Length is required.")
        if len(request.key.encode()) > 1024:
            return error(400, "KeyTooLongError", "The key is longer than 1024 bytes.")
        if metadata > self.metadata_bytes:
            return error(400, "MetadataTooLarge", "The metadata is too large.")
        if not 1 <= int(request.query.get("partNumber", 1)) <= 10_000:
            return error(400, "InvalidArgument", "The part number must be from 1 to 10000.")
        if int(request.query.get("X-Amz-Expires", 0)) > 7 * 24 * 3600:
            return error(400, "AuthorizationQueryParametersError", "The URL lasts over a week.")
        if request.operation == "DeleteObjects" and request.body.count(b"<Object>") > 1000:
            return error(400, "MalformedXML", "The request has more than 1000 keys.")
        return forward(request)


@dataclass(frozen=True)
class PartLimit:
    """Reject a part whose number exceeds ``parts``.

    Source: tus/tus-node-server#711 (Scaleway).
    """

    parts: int

    def __call__(self, request, forward):
        if int(request.query.get("partNumber", 1)) > self.parts:
            message = f"Part number must be an integer between 1 and {self.parts}, inclusive"
            return error(400, "InvalidArgument", message)
        return forward(request)


def require_signed_headers(request, forward):
    """Reject Content-MD5 and x-amz-* headers that the signature does not cover.

    Sources: aws/aws-sdk-ruby#543 (Content-MD5), aws/aws-sdk-js#896 (x-amz-*).
    """
    covered = {*request.signed_headers, "x-amz-content-sha256"}
    unsigned = sorted(
        name
        for name in {name.lower() for name in request.headers} - covered
        if name == "content-md5" or name.startswith("x-amz-")
    )
    if unsigned:
        message = "There were headers present in the request which were not signed"
        return error(403, "AccessDenied", message, HeadersNotSigned=", ".join(unsigned))
    return forward(request)


def require_delete_checksum(request, forward):
    """Reject a DeleteObjects without a checksum of its body.

    Source: Amazon S3 API reference, DeleteObjects.
    """
    if request.operation == "DeleteObjects" and not any(
        name.lower().startswith(("content-md5", "x-amz-checksum-")) for name in request.headers
    ):
        return error(400, "InvalidRequest", "Missing required header: Content-MD5")
    return forward(request)


def pad_complete_response(request, forward):
    """Put the whitespace that keeps the connection alive in front of the result of a Complete.

    Source: Amazon S3 API reference, CompleteMultipartUpload.
    """
    response = forward(request)
    if request.operation == "CompleteMultipartUpload" and response.succeeded:
        return replace(response, body=response.body.replace(b"?>", b"?>\n    \n", 1))
    return response


class LatestPartOnly:
    """Forget a part when its number is uploaded again. SeaweedFS keeps both.

    Source: Amazon S3 API reference, UploadPart.
    """

    def __init__(self):
        self._latest = {}

    def __call__(self, request, forward):
        upload = request.query.get("uploadId")
        if request.operation == "CompleteMultipartUpload" and any(
            self._is_replaced(upload, *part) for part in request.parts
        ):
            return error(400, "InvalidPart", "A part could not be found.")
        response = forward(request)
        if request.operation == "UploadPart" and response.succeeded:
            number = int(request.query["partNumber"])
            self._latest[upload, number] = response.headers["ETag"].strip('"')
        if request.operation == "ListParts" and response.succeeded:

            def keep(part):
                number, etag = int(element(part[0], "PartNumber")), element(part[0], "ETag")
                return "" if self._is_replaced(upload, number, etag.strip('"')) else part[0]

            body = re.sub(r"<Part>.*?</Part>", keep, response.body.decode(), flags=re.DOTALL)
            return replace(response, body=body.encode())
        return response

    def _is_replaced(self, upload, number, etag):
        return self._latest.get((upload, number), etag) != etag


class RepeatableComplete:
    """Respond to a repeated CompleteMultipartUpload with the same parts as to the first one.

    Sources: adobe/S3Mock#2586, minio/minio#13318; with If-None-Match, getmoto/moto#9209.
    """

    def __init__(self):
        self._completed = {}

    def __call__(self, request, forward):
        response = forward(request)
        if request.operation != "CompleteMultipartUpload" or response.status == 403:
            return response
        upload = (request.query["uploadId"], *request.parts)
        if response.succeeded:
            self._completed.setdefault(upload, response)
        return self._completed.get(upload, response)


def reject_quoted_if_match(request, forward):
    """Compare the If-Match of a PUT with the unquoted ETag, so that a quoted one never matches.

    Sources: block/buzz#3002 (Ceph RGW), slatedb/slatedb#1818 (DigitalOcean Spaces).
    """
    if request.operation == "PutObject" and '"' in request.headers.get("If-Match", ""):
        return error(412, "PreconditionFailed", "")
    return forward(request)


class EqualParts:
    """Complete an upload only if all parts but the last are equal, and the last is no larger.

    Source: Cloudflare R2 documentation, "Multipart upload" and "Error codes" (10048).
    """

    def __init__(self):
        self._sizes = {}

    def __call__(self, request, forward):
        upload = request.query.get("uploadId")
        if request.operation == "CompleteMultipartUpload":
            sizes = [self._sizes.get((upload, *part)) for part in request.parts]
            if sizes and None not in sizes and (len(set(sizes[:-1])) > 1 or sizes[-1] > sizes[0]):
                message = "All non-trailing parts must have the same length."
                return error(400, "InvalidPart", message)
        response = forward(request)
        if request.operation == "UploadPart" and response.succeeded:
            part = int(request.query["partNumber"]), response.headers["ETag"].strip('"')
            self._sizes[upload, *part] = request.size
        return response


class AbortAfterFailedCondition:
    """Treat an upload as aborted once its CompleteMultipartUpload has got a 412.

    Source: Cloudflare R2 release notes, 2023-08-11.
    """

    def __init__(self):
        self._aborted = set()

    def __call__(self, request, forward):
        upload = request.query.get("uploadId")
        if upload in self._aborted:
            if request.operation == "AbortMultipartUpload":
                forward(request)  # the store behind still has the parts
            return error(404, "NoSuchUpload", "The upload does not exist.")
        response = forward(request)
        if request.operation == "CompleteMultipartUpload" and response.status == 412:
            self._aborted.add(upload)
        if request.operation == "ListMultipartUploads" and response.succeeded:

            def keep(entry):
                return "" if element(entry[0], "UploadId") in self._aborted else entry[0]

            body = re.sub(r"<Upload>.*?</Upload>", keep, response.body.decode(), flags=re.DOTALL)
            return replace(response, body=body.encode())
        return response


class WriteRateLimit:
    """Reject a write to a key during another write to it, or within a second of a successful one.

    Source: Cloudflare R2 documentation, "Limits" and "Error codes" (10058).
    """

    def __init__(self, clock=time.monotonic, seconds=1.0):
        self._clock, self._seconds = clock, seconds
        self._free_at = {}
        self._lock = threading.Lock()

    def __call__(self, request, forward):
        if request.operation not in ("PutObject", "CompleteMultipartUpload"):
            return forward(request)
        name, started = (request.bucket, request.key), self._clock()
        with self._lock:
            if started < self._free_at.get(name, started):
                message = "Reduce your concurrent request rate for the same object."
                return error(429, "TooManyRequests", message)
            self._free_at[name] = float("inf")
        free_at = started
        try:
            response = forward(request)
            free_at += self._seconds if response.succeeded else 0
            return response
        finally:
            self._free_at[name] = free_at


def reject_expired_url_with_400(request, forward):
    """Respond to an expired presigned URL with 400, where AWS responds with 403.

    Source: Cloudflare R2 documentation, "Error codes" (10018).
    """
    if {"X-Amz-Date", "X-Amz-Expires"} <= request.query.keys():
        signed = datetime.fromisoformat(request.query["X-Amz-Date"]).timestamp()
        if time.time() > signed + int(request.query["X-Amz-Expires"]):
            return error(400, "ExpiredRequest", "Request has expired")
    return forward(request)


def reject_unknown_key_with_401(request, forward):
    """Respond to an unknown access key with 401, where AWS responds with 403.

    Source: Cloudflare R2 documentation, "Error codes" (10002).
    """
    response = forward(request)
    if response.code == "InvalidAccessKeyId":
        return error(401, "Unauthorized", "Unauthorized")
    return response


def report_unusable_version(request, forward):
    """Return a version ID from a PUT although the bucket keeps no versions.

    Source: rustfs/rustfs#7999.
    """
    response = forward(request)
    if request.operation == "PutObject" and response.succeeded:
        headers = with_header(response.headers, "x-amz-version-id", secrets.token_hex(16))
        return replace(response, headers=headers)
    return response


@dataclass(frozen=True)
class Profile:
    """A provider. ``rules`` creates its rules, outermost first, with fresh state."""

    name: str
    rules: Callable[[], list] = field(repr=False)

    def __str__(self):
        return self.name


LENIENT = Profile("lenient", list)
AWS = Profile(
    "aws",
    lambda: [
        Limits(metadata_bytes=2048),
        require_signed_headers,
        require_delete_checksum,
        pad_complete_response,
        RepeatableComplete(),
        LatestPartOnly(),
    ],
)
AWS_KMS = Profile("aws-kms", lambda: [*AWS.rules(), OpaqueETags()])
CEPH = Profile(
    "ceph",
    lambda: [
        ceph.add_request_id,
        reject_quoted_if_match,
        ceph.misreport_ended_upload,
        RepeatableComplete(),
        ceph.omit_completed_etag,
        ceph.RequireAllParts(),
        ceph.IgnoreCondition("CompleteMultipartUpload"),
    ],
)
R2 = Profile(
    "r2",
    lambda: [
        Limits(metadata_bytes=8192),
        reject_expired_url_with_400,
        reject_unknown_key_with_401,
        report_unusable_version,
        AbortAfterFailedCondition(),
        EqualParts(),
        WriteRateLimit(),
    ],
)
SCALEWAY = Profile("scaleway", lambda: [PartLimit(1000)])

PROFILES = (AWS, AWS_KMS, CEPH, R2)
"""The providers whose rules affect small objects too. Parametrize with ``ids=str``."""

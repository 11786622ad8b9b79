"""Rules of Ceph RGW. Source: the responses of a gateway of version 16.2.15."""

import re
import secrets
from copy import deepcopy
from dataclasses import dataclass, replace

from support.strict_s3.messages import error, with_header


def add_request_id(request, forward):
    """Send a request ID in the format by which the product recognizes Ceph."""
    response = forward(request)
    request_id = f"tx00000{secrets.token_hex(8)}-006b35c8a1-1013-default"
    return replace(response, headers=with_header(response.headers, "x-amz-request-id", request_id))


def misreport_ended_upload(request, forward):
    """If an upload has ended, respond to ListParts with NoSuchKey, and to Complete with 500."""
    response = forward(request)
    if response.code != "NoSuchUpload":
        return response
    if request.operation == "ListParts":
        return error(404, "NoSuchKey", "")
    if request.operation == "CompleteMultipartUpload":
        return error(500, "InternalError", "This multipart completion is already in progress")
    return response


def omit_completed_etag(request, forward):
    """Leave the ETag empty in the response to the Complete that creates the object."""
    response = forward(request)
    if request.operation != "CompleteMultipartUpload":
        return response
    return replace(response, body=re.sub(rb"<ETag>.*?</ETag>", b"<ETag></ETag>", response.body))


class RequireAllParts:
    """Reject a Complete that omits a stored part."""

    def __init__(self):
        self._stored = {}

    def __call__(self, request, forward):
        stored = self._stored.setdefault(request.query.get("uploadId"), set())
        if request.operation == "CompleteMultipartUpload" and stored - dict(request.parts).keys():
            return error(400, "InvalidPart", "")
        response = forward(request)
        if request.operation == "UploadPart" and response.succeeded:
            stored.add(int(request.query["partNumber"]))
        return response


@dataclass(frozen=True)
class IgnoreCondition:
    """Ignore If-None-Match: always on Complete, and on PutObject in a versioned bucket."""

    operation: str

    def __call__(self, request, forward):
        if request.operation != self.operation:
            return forward(request)
        headers = deepcopy(request.headers)
        del headers["If-None-Match"]
        return forward(replace(request, headers=headers))

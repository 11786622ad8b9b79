"""The strict front on a memory bucket, for tests of uploads that need no store process."""

import base64
import re
from email.utils import format_datetime
from html import escape

from support.memory_content import md5
from support.strict_s3.front import StrictS3
from support.strict_s3.messages import Response, error

from gradsharding._shared.store import Completion

_METADATA = "x-amz-meta-"


class StrictMemoryS3(StrictS3):
    """Serves the S3 operations of an upload from a MemoryBucket, under a provider's rules.

    It does not verify signatures, so each kind of request also needs a test on a real store.
    """

    def __init__(self, bucket, profile):
        # The request's condition decides whether a Complete may overwrite an object.
        bucket.store.atomic_complete = False
        self._bucket = bucket
        self._content = bucket.store.content(bucket.name)
        self._upload_metadata = {}
        self._dispositions = {}
        self._operations = {
            "GetObject": self._get,
            "HeadObject": self._get,
            "PutObject": self._put,
            "CreateMultipartUpload": self._create_upload,
            "UploadPart": self._put_part,
            "ListParts": self._list_parts,
            "ListMultipartUploads": self._list_uploads,
            "CompleteMultipartUpload": self._complete,
            "AbortMultipartUpload": self._abort,
        }
        super().__init__(bucket.origin, profile)

    def _forward(self, received, stack, request):
        with self._bucket.store.lock:
            return self._rejection(request) or self._operations[request.operation](request)

    def _rejection(self, request):
        upload = request.query.get("uploadId")
        if upload and self._content.upload(upload, request.key) is None:
            return error(404, "NoSuchUpload", "")
        digest = request.headers["Content-MD5"]
        if digest and base64.b64decode(digest).hex() != md5(request.body):
            return error(400, "BadDigest", "")
        stored = self._content.objects.get(request.key)
        expected = request.headers["If-Match"]
        if stored is None:
            must_exist = expected or request.operation in ("GetObject", "HeadObject")
            return error(404, "NoSuchKey", "") if must_exist else None
        has_changed = expected and expected.strip('"') != stored.etag
        if has_changed or request.headers["If-None-Match"] == "*":
            return error(412, "PreconditionFailed", "")
        return None

    def _get(self, request):
        stored = self._content.objects[request.key]
        response = _with_etag(stored.etag)
        response.body = stored.body
        if wanted := re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers.get("Range", "")):
            size = len(stored.body)
            first = int(wanted[1])
            last = min(int(wanted[2]), size - 1)
            if first >= size:
                return error(416, "InvalidRange", "")
            response.status = 206
            response.body = stored.body[first : last + 1]
            response.headers["Content-Range"] = f"bytes {first}-{last}/{size}"
        response.headers["Content-Length"] = str(len(response.body))
        response.headers["Last-Modified"] = format_datetime(stored.last_modified, usegmt=True)
        for name, value in stored.metadata.items():
            response.headers[_METADATA + name] = value
        if disposition := self._dispositions.get((request.key, stored.etag)):
            response.headers["Content-Disposition"] = disposition
        return response

    def _put(self, request):
        self._bucket.put(request.key, request.body, _metadata_of(request))
        etag = self._bucket.etag(request.key)
        self._dispositions[request.key, etag] = request.headers["Content-Disposition"]
        return _with_etag(etag)

    def _create_upload(self, request):
        upload = self._bucket.create_upload(request.key)
        self._upload_metadata[upload] = _metadata_of(request)
        return xml_response("InitiateMultipartUploadResult", f"<UploadId>{upload}</UploadId>")

    def _put_part(self, request):
        upload = request.query["uploadId"]
        number = int(request.query["partNumber"])
        return _with_etag(self._bucket.put_part(request.key, upload, number, request.body))

    def _list_parts(self, request):
        parts = self._bucket.list_parts(request.key, request.query["uploadId"])
        entries = "".join(
            f'<Part><PartNumber>{number}</PartNumber><ETag>"{etags[-1]}"</ETag></Part>'
            for number, etags in parts.items()
        )
        return xml_response("ListPartsResult", entries)

    def _list_uploads(self, request):
        entries = "".join(
            f"<Upload><Key>{escape(upload.key)}</Key><UploadId>{upload_id}</UploadId></Upload>"
            for upload_id, upload in self._content.uploads.items()
            if upload.key.startswith(request.query["prefix"])
        )
        return xml_response("ListMultipartUploadsResult", entries)

    def _complete(self, request):
        upload = request.query["uploadId"]
        completion = self._bucket.complete_upload(request.key, upload, dict(request.parts))
        if completion is not Completion.COMPLETED:
            return error(400, "InvalidPart", "")
        stored = self._content.objects[request.key]
        stored.metadata = self._upload_metadata.pop(upload)
        return xml_response("CompleteMultipartUploadResult", f'<ETag>"{stored.etag}"</ETag>')

    def _abort(self, request):
        self._bucket.abort_upload(request.key, request.query["uploadId"])
        return Response(204)


def _metadata_of(request):
    return {
        name.lower().removeprefix(_METADATA): value
        for name, value in request.headers.items()
        if name.lower().startswith(_METADATA)
    }


def _with_etag(etag):
    response = Response(200)
    response.headers["ETag"] = f'"{etag}"'
    return response


def xml_response(root, content):
    text = f'<?xml version="1.0" encoding="UTF-8"?>\n<{root}>{content}</{root}>'
    return Response(200, body=text.encode())

"""Serve a generating store over HTTP, with the S3 requests that a round makes.

Any bucket name and any credentials work. Addresses are path-style, and listings have one page.
"""

from __future__ import annotations

import html
import re
import socket
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from threading import Thread
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, quote, unquote, urlsplit
from xml.etree import ElementTree

from harness.generating.checking import read_exactly
from harness.generating.store import S3Error

if TYPE_CHECKING:
    from collections.abc import Iterator

    from harness.generating.store import GeneratingStore

_PAGE_KEYS = 1000
"""The most keys that S3 lists in one response."""


@contextmanager
def serving(store: GeneratingStore, address: str = "127.0.0.1") -> Iterator[str]:
    """Serve a store on a free port of one of this machine's addresses, and yield its endpoint."""
    with _Server(address, store) as server:
        thread = Thread(target=server.serve_forever, args=(0.05,), name="generating store")
        thread.start()
        try:
            yield f"http://{address}:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()
            server.hang_up()


class _Server(ThreadingTCPServer):
    request_queue_size = 1024

    def __init__(self, address: str, store: GeneratingStore) -> None:
        self.store = store
        self._connections: set[socket.socket] = set()
        super().__init__((address, 0), _Handler)

    def process_request(self, request: Any, client_address: Any) -> None:
        self._connections.add(request)
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        self._connections.discard(request)
        super().shutdown_request(request)

    def hang_up(self) -> None:
        """End the connections that clients keep open, since closing waits for their threads."""
        for connection in self._connections.copy():
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
        """Log nothing."""

    def handle(self) -> None:
        with suppress(ConnectionError):  # Reducers abandon reads, and may be killed.
            super().handle()

    def _serve(self) -> None:
        url = urlsplit(self.path)
        _bucket, _, key = unquote(url.path).removeprefix("/").partition("/")
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        try:
            if not key:
                self._serve_bucket(query)
            elif "uploads" in query or "uploadId" in query:
                self._serve_upload(key, query)
            else:
                self._serve_object(key)
        except S3Error as error:
            # The rest of an unread body would be taken for the next request.
            headers = {"Connection": "close"} if self._size else {}
            self._send_xml("Error", _tags(Code=error.code), error.status, headers)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve  # noqa: N815

    def _serve_bucket(self, query: dict[str, str]) -> None:
        store = self.server.store
        prefix = query.get("prefix", "")
        if self.command == "GET" and "list-type" in query:
            after = query.get("continuation-token", "")
            remaining = sorted(row for row in store.objects(prefix) if row[0] > after)
            page = remaining[:_PAGE_KEYS]
            truncation = ""
            if len(remaining) > len(page):
                truncation = _tags(IsTruncated="true", NextContinuationToken=page[-1][0])
            entries = (
                _tags(
                    Key=quote(key),
                    Size=stored.content.size,
                    ETag=f'"{stored.etag}"',
                    LastModified=datetime.fromtimestamp(stored.modified, UTC).isoformat(),
                )
                for key, stored in page
            )
            self._send_xml("ListBucketResult", truncation + _each("Contents", entries))
        elif self.command == "GET" and "uploads" in query:
            entries = (_tags(Key=key, UploadId=upload) for key, upload in store.uploads(prefix))
            self._send_xml("ListMultipartUploadsResult", _each("Upload", entries))
        elif self.command == "POST" and "delete" in query:
            for element in self._read_xml().iterfind("{*}Object"):
                store.delete(element.findtext("{*}Key", ""))
            self._send_xml("DeleteResult", "")
        else:
            raise S3Error(501, "NotImplemented")

    def _serve_upload(self, key: str, query: dict[str, str]) -> None:
        store = self.server.store
        upload = query.get("uploadId", "")
        if self.command == "POST" and not upload:
            created = _tags(UploadId=store.create_upload(key))
            self._send_xml("InitiateMultipartUploadResult", created)
        elif self.command == "PUT":
            etag = store.put_part(key, upload, int(query["partNumber"]), self.rfile, self._size)
            self._send_head(200, {"ETag": f'"{etag}"'})
        elif self.command == "POST":
            etags = [
                (int(part.findtext("{*}PartNumber", "")), part.findtext("{*}ETag", "").strip('"'))
                for part in self._read_xml()
            ]
            etag = store.complete(key, upload, etags, self._conditions)
            self._send_xml("CompleteMultipartUploadResult", _tags(ETag=f'"{etag}"'))
        elif self.command == "DELETE":
            store.abort(key, upload)
            self._send_head(204, {})
        else:
            entries = (
                _tags(PartNumber=number, ETag=f'"{part.etag}"', Size=part.size)
                for number, part in store.parts(key, upload).items()
            )
            self._send_xml("ListPartsResult", _each("Part", entries))

    def _serve_object(self, key: str) -> None:
        store = self.server.store
        if self.command in ("GET", "HEAD"):
            self._send_object(key)
        elif self.command == "PUT":
            etag = store.put(key, self.rfile, self._size, self._conditions)
            self._send_head(200, {"ETag": f'"{etag}"'})
        elif self.command == "DELETE":
            store.delete(key)
            self._send_head(204, {})
        else:
            raise S3Error(501, "NotImplemented")

    def _send_object(self, key: str) -> None:
        stored = self.server.store.get(key)
        if self._conditions.get("If-Match", stored.etag) != stored.etag:
            raise S3Error(412, "PreconditionFailed")
        size = stored.content.size
        headers = {
            "ETag": f'"{stored.etag}"',
            "Last-Modified": formatdate(stored.modified, usegmt=True),
        }
        status, start, end = 200, 0, size
        if wanted := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
            status = 206
            start = int(wanted[1])
            end = min(int(wanted[2] or size) + 1, size)
            if start >= end:
                raise S3Error(416, "InvalidRange")
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{size}"
        self._send_head(status, headers, end - start)
        if self.command == "GET":
            for piece in stored.content.pieces(start, end):
                self.connection.sendall(piece)

    @property
    def _size(self) -> int:
        return int(self.headers.get("Content-Length", "0"))

    @property
    def _conditions(self) -> dict[str, str]:
        names = ("If-Match", "If-None-Match")
        return {name: self.headers[name].strip('"') for name in names if name in self.headers}

    def _read_xml(self) -> ElementTree.Element:
        return ElementTree.fromstring(read_exactly(self.rfile, self._size))

    def _send_xml(
        self, root: str, inner: str, status: int = 200, headers: dict[str, str] | None = None
    ) -> None:
        body = f'<?xml version="1.0" encoding="UTF-8"?>\n<{root}>{inner}</{root}>'.encode()
        self._send_head(status, {"Content-Type": "application/xml", **(headers or {})}, len(body))
        if self.command != "HEAD":
            self.connection.sendall(body)

    def _send_head(self, status: int, headers: dict[str, str], length: int = 0) -> None:
        self.send_response(status)
        # Clients tell the store's errors from a gateway's by this header.
        self.send_header("x-amz-request-id", "generated")
        self.send_header("Content-Length", str(length))
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()


def _tags(**values: object) -> str:
    return "".join(f"<{tag}>{html.escape(str(value))}</{tag}>" for tag, value in values.items())


def _each(tag: str, entries: Iterator[str]) -> str:
    return "".join(f"<{tag}>{entry}</{tag}>" for entry in entries)

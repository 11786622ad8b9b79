"""An in-memory S3 store: the Bucket protocol, plus an HTTP server for presigned URLs.

It passes the same contract tests as a real store. ``before`` and ``after`` run around every
operation, so that a test can count operations, crash a process or change the store in between.
"""

import base64
import contextlib
import hmac
import json
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import parse_qs, quote, unquote, urlsplit

from support.memory_content import Content, Stored, Upload, md5
from support.memory_front import Front, Server
from support.scripted_server import Reply

from gradsharding._shared.store import Completion, ObjectInfo
from gradsharding._shared.store.bucket import too_many
from gradsharding._shared.store.credentials import Credentials
from gradsharding._shared.store.wire.error_mapping import TOO_MANY_HEADERS
from gradsharding.errors import ObjectGone, StoreRefused

Hook = Callable[[str, str], None]
"""Called with the operation ("put_new", "http PUT part") and the key (for "delete" all keys, joined
by commas).

An exception aborts the operation. On the HTTP side it closes the connection without a response.
"""

MIN_PART = 5 << 20
MAX_METADATA = 90
"""Python accepts at most 100 response headers."""


def _nothing(op: str, key: str) -> None:
    """Do nothing."""


class MemoryStore:
    """All buckets and the HTTP server, as a context manager.

    ``atomic_complete``: a conditional Complete checks and writes the key in one step; otherwise
    it does not check, like SeaweedFS in a race. ``keep_both_parts``: a part uploaded twice is kept
    twice, and the ETag selects one (SeaweedFS). ``versioned``: overwritten objects stay readable
    by version. ``min_part``: minimum size of all parts but the last. ``now`` is the store's clock,
    in Unix seconds.
    """

    def __init__(
        self,
        *,
        atomic_complete: bool = True,
        keep_both_parts: bool = False,
        versioned: bool = False,
        min_part: int = MIN_PART,
        before: Hook = _nothing,
        after: Hook = _nothing,
    ) -> None:
        self.atomic_complete = atomic_complete
        self.keep_both_parts = keep_both_parts
        self.versioned = versioned
        self.min_part = min_part
        self.equal_parts = False
        """Require equal parts but the last, which is no larger, as Cloudflare R2 does."""
        self.on_complete: Callable[[str, str], Completion | None] = lambda _key, _upload: None
        """Called with key and upload before a Complete. A result replaces the operation."""
        self.before = before
        self.after = after
        self.now: Callable[[], float] = time.time
        self.credentials = Credentials("memory", "secret")
        """The credentials that URLs appear to be signed with."""
        self.buckets: dict[str, Content] = {}
        self.lock = threading.RLock()
        self.closed = False
        """Once set, late requests no longer change the shared buckets."""
        self._secret = secrets.token_bytes(32)
        self._retired_secrets: list[bytes] = []
        self.intercept: Callable[[str], Reply | int | None] = lambda _method: None
        """Returns a proxy's reply, or the status of its web page, to send in the store's place."""
        self.sent_bytes = 0
        self._server = Server(("127.0.0.1", 0), Front)
        self._server.store = self
        self.origin = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_until_closed, daemon=True)
        self._thread.start()

    def __enter__(self) -> MemoryStore:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        with self.lock:
            if self.closed:
                return
            self.closed = True
        self._server.wake()
        self._thread.join()
        self._server.server_close()

    def bucket(self, name: str, *, create: bool = True) -> MemoryBucket:
        with self.lock:
            if create:
                self.buckets.setdefault(name, Content())
        return MemoryBucket(self, name)

    def sign(self, claims: dict[str, Any], lifetime: timedelta) -> str:
        """Return the path and query of a URL that grants ``claims`` for ``lifetime``."""
        claims = claims | {"expires": self.now() + lifetime.total_seconds()}
        text = base64.urlsafe_b64encode(json.dumps(claims).encode()).decode()
        return f"/{claims['bucket']}/{quote(claims['key'])}?claims={text}&signature={self._signature(text)}"

    def claims(self, url: str) -> dict[str, Any] | None:
        """Return a URL's claims, or None if it is forged, altered or expired."""
        parts = urlsplit(url)
        query = parse_qs(parts.query)
        text, signature = query.get("claims", [""])[0], query.get("signature", [""])[0]
        if set(query) != {"claims", "signature"} or not hmac.compare_digest(
            self._signature(text), signature
        ):
            return None
        claims: dict[str, Any] = json.loads(base64.urlsafe_b64decode(text))
        same = unquote(parts.path) == f"/{claims['bucket']}/{claims['key']}"
        return claims if same and claims["expires"] > self.now() else None

    def replace_keys(self, credentials: Credentials) -> None:
        """Sign with other keys, and reject every URL that was signed so far."""
        self.credentials = credentials
        self._retired_secrets.append(self._secret)
        self._secret = secrets.token_bytes(32)

    def has_retired(self, url: str) -> bool:
        """Return whether a URL was signed before a call of ``replace_keys``."""
        if not self._retired_secrets:
            return False
        query = parse_qs(urlsplit(url).query)
        retired = [self._signature(query["claims"][0], old) for old in self._retired_secrets]
        return query["signature"][0] in retired

    def _signature(self, text: str, secret: bytes | None = None) -> str:
        return hmac.new(secret or self._secret, text.encode(), "sha256").hexdigest()

    def content(self, bucket: str) -> Content:
        try:
            return self.buckets[bucket]
        except KeyError:
            raise StoreRefused(
                f"The store {self.origin} has no bucket {bucket!r} (NoSuchBucket): create it.",
                "NoSuchBucket",
            ) from None

    def write(
        self, bucket: str, key: str, body: bytes, etag: str, metadata: Mapping[str, str]
    ) -> Stored:
        content = self.content(bucket)
        version = secrets.token_hex(8) if self.versioned else None
        stored = Stored(body, etag, datetime.fromtimestamp(self.now(), UTC), version, metadata)
        content.objects[key] = stored
        if version is not None:
            content.versions[key, version] = stored
        return stored


class MemoryBucket:
    """The Bucket protocol on a MemoryStore."""

    def __init__(self, store: MemoryStore, name: str, origin: str | None = None) -> None:
        self.store = store
        self.name = name
        self.origin = origin or store.origin

    @contextlib.contextmanager
    def _operation(self, op: str, key: str) -> Iterator[Content]:
        self.store.before(op, key)
        with self.store.lock:
            yield self.store.content(self.name)
        self.store.after(op, key)

    def list(self, prefix: str, limit: int | None = None) -> Iterator[ObjectInfo]:
        with self._operation("list", prefix) as content:
            found = sorted(
                (key for key in content.objects if key.startswith(prefix)), key=str.encode
            )
            if limit is not None and len(found) > limit:
                raise too_many(self.name, prefix, limit)
            infos = [_info(key, content.objects[key], whole=False) for key in found]
        return iter(infos)

    def stat(self, key: str, version_id: str | None = None) -> ObjectInfo | None:
        with self._operation("stat", key) as content:
            stored = content.stored(key, version_id)
        return None if stored is None else _response_info(key, stored)

    def etag(self, key: str) -> str | None:
        info = self.stat(key)
        return None if info is None else info.etag

    def read(
        self, key: str, start: int, length: int, etag: str, version_id: str | None = None
    ) -> bytes:
        if length == 0:
            return b""
        with self._operation("read", key) as content:
            stored = content.stored(key, version_id)
        body = self._pinned(key, stored, etag, start + length).body
        return body[start : start + length].ljust(length, b"\0")  # see large_model.py

    def _pinned(self, key: str, stored: Stored | None, etag: str, end: int) -> Stored:
        """Return the object, checking that it has this ETag and at least ``end`` bytes."""
        if stored is None:
            raise ObjectGone(f"The object {key!r} in bucket {self.name!r} is gone.", 404)
        if stored.etag != etag:
            raise ObjectGone(f"The object {key!r} in bucket {self.name!r} is another one now.", 412)
        if end > stored.size:
            raise StoreRefused(
                f"The object {key!r} ends before the bytes that were asked for (InvalidRange).",
                "InvalidRange",
            )
        return stored

    def read_first(self, key: str, length: int, etag: str) -> tuple[ObjectInfo, bytes]:
        with self._operation("read_first", key) as content:
            stored = content.stored(key, None)
        pinned = self._pinned(key, stored, etag, length)
        return _response_info(key, pinned), pinned.body[:length]

    def get(self, key: str) -> bytes | None:
        with self._operation("get", key) as content:
            stored = content.objects.get(key)
        return None if stored is None else stored.body

    def put(self, key: str, body: bytes, metadata: Mapping[str, str] | None = None) -> None:
        with self._operation("put", key):
            self.store.write(self.name, key, body, md5(body), metadata or {})

    def put_signed(self, key: str, body: bytes, headers: Mapping[str, str]) -> None:
        """Write an object if it matches the Content-MD5 header."""
        if base64.b64decode(headers["Content-MD5"]).hex() != md5(body):
            raise StoreRefused(f"The body of {key!r} does not match its checksum.", "BadDigest")
        self.put(key, body)

    def put_new(self, key: str, body: bytes) -> bool:
        with self._operation("put_new", key) as content:
            free = key not in content.objects
            if free:
                self.store.write(self.name, key, body, md5(body), {})
        return free

    def put_over(self, key: str, body: bytes, etag: str) -> bool:
        with self._operation("put_over", key) as content:
            there = content.objects.get(key)
            is_it = there is not None and there.etag == etag
            if is_it:
                self.store.write(self.name, key, body, md5(body), {})
        return is_it

    def delete(self, keys: Sequence[str]) -> None:
        with self._operation("delete", ",".join(keys)) as content:
            for key in keys:
                content.objects.pop(key, None)

    def create_upload(self, key: str) -> str:
        upload = secrets.token_hex(16)
        with self._operation("create_upload", key) as content:
            content.uploads[upload] = Upload(key)
        return upload

    def put_part(self, key: str, upload: str, number: int, body: bytes) -> str | None:
        with self._operation("put_part", key) as content:
            begun = content.upload(upload, key)
            if begun is None:
                return None
            return begun.put(number, body, keep_both=self.store.keep_both_parts)

    def complete_upload(self, key: str, upload: str, etags: Mapping[int, str]) -> Completion:
        with self._operation("complete_upload", key) as content:
            return self.store.on_complete(key, upload) or self._complete(
                content, key, upload, etags
            )

    def complete_replacing(self, key: str, upload: str, etags: Mapping[int, str]) -> Completion:
        with self._operation("complete_upload", key) as content:
            return self.store.on_complete(key, upload) or self._complete(
                content, key, upload, etags, replaces=True
            )

    def lacks_write_quorum(self, key: str, upload: str) -> bool:
        with self._operation("lacks_write_quorum", key):
            return False

    def _complete(
        self,
        content: Content,
        key: str,
        upload: str,
        etags: Mapping[int, str],
        replaces: bool = False,
    ) -> Completion:
        begun = content.upload(upload, key)
        if begun is None:
            return Completion.NO_SUCH_UPLOAD
        if self.store.atomic_complete and key in content.objects and not replaces:
            return Completion.KEY_EXISTS
        bodies = []
        for number, etag in sorted(etags.items()):
            body = next(
                (body for known, body in begun.parts.get(number, ()) if known == etag), None
            )
            if body is None:
                return Completion.INVALID_PART
            bodies.append(body)
        if not bodies or any(len(body) < self.store.min_part for body in bodies[:-1]):
            return Completion.INVALID_PART
        sizes = [len(body) for body in bodies]
        if self.store.equal_parts and (len(set(sizes[:-1])) > 1 or sizes[-1] > sizes[0]):
            return Completion.INVALID_PART
        digests = b"".join(bytes.fromhex(etag) for _, etag in sorted(etags.items()))
        self.store.write(self.name, key, b"".join(bodies), f"{md5(digests)}-{len(bodies)}", {})
        del content.uploads[upload]
        return Completion.COMPLETED

    def abort_upload(self, key: str, upload: str) -> bool:
        with self._operation("abort_upload", key) as content:
            known = content.upload(upload, key) is not None
            if known:
                del content.uploads[upload]
        return known

    def list_parts(self, key: str, upload: str) -> Mapping[int, Sequence[str]] | None:
        with self._operation("list_parts", key) as content:
            begun = content.upload(upload, key)
            return (
                None
                if begun is None
                else {n: [etag for etag, _ in kept] for n, kept in sorted(begun.parts.items())}
            )

    def list_uploads(self, key: str) -> Sequence[str]:
        with self._operation("list_uploads", key) as content:
            return sorted(upload for upload, begun in content.uploads.items() if begun.key == key)

    def reached_at(self, endpoint: str) -> MemoryBucket:
        return MemoryBucket(self.store, self.name, endpoint)

    def signing_credentials(self, lifetime: timedelta = timedelta(0)) -> Credentials:
        return self.store.credentials

    def rejects_url(self, key: str, url: str) -> bool:
        return self.store.has_retired(url)

    def presign(self, method: str, key: str, lifetime: timedelta, query: Mapping[str, str]) -> str:
        claims: dict[str, Any] = {"upload": query["uploadId"]} if "uploadId" in query else {}
        if "partNumber" in query:
            claims["number"] = int(query["partNumber"])
        return self._sign(method, lifetime, key=key, version=None, **claims)

    def presign_get(self, key: str, version_id: str | None, lifetime: timedelta) -> str:
        return self._sign("GET", lifetime, key=key, version=version_id)

    def presign_put(self, key: str, lifetime: timedelta) -> str:
        return self._sign("PUT", lifetime, key=key)

    def presign_part(self, key: str, upload: str, number: int, lifetime: timedelta) -> str:
        return self._sign("PUT", lifetime, key=key, upload=upload, number=number)

    def _sign(self, method: str, lifetime: timedelta, **claims: Any) -> str:
        claims = {"method": method, "bucket": self.name, **claims}
        return self.origin + self.store.sign(claims, lifetime)


def _response_info(key: str, stored: Stored) -> ObjectInfo:
    """Describe an object as a response would, unless it has too many headers."""
    if len(stored.metadata) > MAX_METADATA:
        raise StoreRefused(f"There are too many headers to {key!r}.", TOO_MANY_HEADERS)
    return _info(key, stored)


def _info(key: str, stored: Stored, *, whole: bool = True) -> ObjectInfo:
    return ObjectInfo(
        key=key,
        size=stored.size,
        etag=stored.etag,
        last_modified=stored.last_modified.strftime("%Y-%m-%dT%H:%M:%SZ"),
        version_id=stored.version_id if whole else None,
        metadata=dict(stored.metadata) if whole else {},
    )

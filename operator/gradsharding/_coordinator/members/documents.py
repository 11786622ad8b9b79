"""List, read and conditionally replace the access documents of a series.

A document is the only record of its invitation. Every replacement uses If-Match, so that no process
can overwrite a notice that it has not seen.
"""

import hashlib
import json
import math
import re
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from urllib.parse import urlsplit

from gradsharding._coordinator.members.concurrency import Concurrency
from gradsharding._shared.documents.invitation import (
    AccessDocument,
    Receipt,
    Revocation,
    parse_access,
)
from gradsharding._shared.parallel import parallel_map
from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding.errors import ResourceError, StoreRefused, StoreUnreachable

_CONCURRENCY = Concurrency()
_MAX_OUTAGES = 16
_MAX_LISTED = 100_000
MAX_LIFETIME = 7 * 24 * 3600
_DAMAGED = ResourceError("the access document is damaged: invite the member again")


@dataclass(frozen=True, slots=True)
class Record:
    """The runner's part of a document. Times are in Unix seconds.

    Attributes:
        invited: When the invitation was issued.
        admitted: When a runner first had the member in its list, or None.
        signed: When the URLs were signed.
        due: When the runner renews them.
        round: The round that they were signed for, or None before there is a pointer.
        has_ended: Whether the series had ended.
        digest: Identifies the reads and the attempt.
        can_write: Whether there are write URLs.
    """

    invited: float
    admitted: float | None = None
    signed: float = 0
    due: float = 0
    round: int | None = None
    has_ended: bool = False
    digest: str = ""
    can_write: bool = False


@dataclass(frozen=True, slots=True)
class Entry:
    """A valid invitation, without the URLs of its grant. ``etag`` is None until it is stored."""

    member: str
    key: str = field(repr=False)
    etag: str | None
    lifetime: int
    record: Record
    uploads: dict[int, str] = field(default_factory=dict, repr=False)
    """The ID of each round's multipart upload."""
    expires: float = field(default=math.inf, kw_only=True)
    """When the stored URLs stop working at the latest, in Unix seconds."""
    receipts: tuple[Receipt, ...] = field(default=(), kw_only=True)
    host: str = field(default="", kw_only=True)
    """The host and port that the stored URLs were signed for."""
    url: str = field(default="", kw_only=True, repr=False)
    """The stored URL of the document itself, from which its site gets all others."""
    is_for_secret: bool = field(default=False, kw_only=True)
    is_insecure: bool | None = field(default=None, kw_only=True)


class Documents:
    """The documents next to one pointer. Every method may raise StoreError."""

    def __init__(self, bucket: Bucket, pointer_key: str) -> None:
        self._bucket = bucket
        self._prefix = f"{pointer_key}.access/"
        self.signal_key = f"{self._prefix}.invited.json"
        """Changes with every invitation, so that a runner finds one without listing."""
        self._pattern = re.compile(re.escape(self._prefix) + r"([^/]+)/\.[0-9a-f]{32}\.json")
        self._known: dict[str, tuple[str, Entry | Exception | None]] = {}
        """The ETag and content of each key. None stands for a notice."""
        self.unreadable: dict[str, Exception] = {}
        """Why the last ``invitations`` left out a member that has a document."""
        self.etags: dict[str, str] = {}
        """The ETag of every key that the last ``invitations`` listed."""

    def new_key(self, member: str) -> str:
        """Return a random key. It is a hidden file, which rounds never copy as a config file."""
        return f"{self._prefix}{member}/.{secrets.token_hex(16)}.json"

    def invitations(self, member: str | None = None) -> dict[str, list[Entry]]:
        """Return the valid invitations by member, oldest first. Only changed documents are read."""
        prefix = self._prefix if member is None else f"{self._prefix}{member}/"
        listed = list(self._bucket.list(prefix, _MAX_LISTED))
        self.etags = {info.key: info.etag for info in listed}
        infos = [info for info in listed if self._pattern.fullmatch(info.key)]
        changed = [info for info in infos if self._known.get(info.key, ("",))[0] != info.etag]
        concurrently(self._read, changed, self._bucket)
        found = [(_member_of(info.key), self._known[info.key][1]) for info in infos]
        entries = [invitation for _, invitation in found if isinstance(invitation, Entry)]
        by_member: dict[str, list[Entry]] = {}
        for entry in sorted(entries, key=lambda invitation: invitation.record.invited):
            by_member.setdefault(entry.member, []).append(entry)
        self.unreadable = {
            name: error
            for name, error in found
            if isinstance(error, Exception) and name not in by_member
        }
        return by_member

    def write(self, entry: Entry, document: AccessDocument | Revocation) -> bool:
        """Store a document in place of ``entry``. Returns False if that has changed."""
        bucket = self._bucket
        key = entry.key
        etag = entry.etag
        body = document.to_json()
        is_written = bucket.put_new(key, body) if etag is None else bucket.put_over(key, body, etag)
        if is_written:
            # Where the ETag is not the MD5, the next listing causes one read.
            self._remember(key, hashlib.md5(body, usedforsecurity=False).hexdigest(), document)
        return is_written

    def signal_invitation(self) -> None:
        """Make the runners list the documents. Only the object's ETag matters."""
        body = json.dumps({"change": secrets.token_hex(8)})
        self._bucket.put(self.signal_key, body.encode())

    def due(self, key: str) -> float:
        """Return when the document that was just written must be renewed."""
        _, entry = self._known[key]
        assert isinstance(entry, Entry)
        return entry.record.due

    def _read(self, info: ObjectInfo) -> None:
        # If it was replaced since the listing, the ETag is stale and the next write fails safely.
        try:
            body = self._bucket.get(info.key) or b""
            self._remember(info.key, info.etag, parse_access(body, "the object"))
        except StoreRefused as error:
            self._known[info.key] = ("", error)  # the next listing tries again
        except ResourceError, KeyError, TypeError:
            self._known[info.key] = (info.etag, _DAMAGED)  # it is not renewed, so its URLs expire

    def _remember(self, key: str, etag: str, document: AccessDocument | Revocation) -> None:
        entry = None
        if isinstance(document, AccessDocument):
            updates = document.urls.updates if document.urls else ()
            uploads = {
                update.round or 0: update.multipart.upload_id
                for update in updates
                if update.multipart
            }
            record = Record(**document.runner)
            numbers = (record.invited, record.signed, record.due, record.admitted or 0)
            is_numeric = all(
                isinstance(value, int | float) for value in (*numbers, record.round or 0)
            )
            if not is_numeric or not 0 < document.lifetime <= MAX_LIFETIME:
                raise ResourceError("a number is invalid")
            entry = Entry(_member_of(key), key, etag, document.lifetime, record, uploads)
            entry = replace(
                entry,
                expires=document.invitation.expires,
                receipts=document.receipts,
                host=urlsplit(document.invitation.url).netloc,
                url=document.invitation.url,
                is_for_secret=document.is_for_secret,
                is_insecure=document.is_insecure,
            )
        self._known[key] = (etag, entry)


def _member_of(key: str) -> str:
    return key.split("/")[-2]


def concurrently[T, R](
    work: Callable[[T], R], items: Iterable[T], bucket: Bucket | None = None
) -> list[R]:
    """Map in threads. One failure does not hold up the other members, but an outage ends the map.

    A map that names the ``bucket`` of the series' documents may get more threads.
    """
    outages: list[StoreUnreachable] = []

    def attempt(item: T) -> R | Exception:
        if len(outages) >= _MAX_OUTAGES:  # each further request would only wait out its retries
            return StoreUnreachable(str(outages[0]))
        try:
            return work(item)
        except Exception as error:  # noqa: BLE001 - raised once every member has been served
            if isinstance(error, StoreUnreachable):
                outages.append(error)
            return error

    pending = list(items)
    with _CONCURRENCY.share(len(pending), bucket) as threads:
        outcomes = parallel_map(attempt, pending, threads, name="access")
    results: list[R] = []
    for outcome in outcomes:
        if isinstance(outcome, Exception):
            raise outcome
        results.append(outcome)
    return results

"""The responses of a folder, with as much of ``http.client``'s interface as the reducer uses."""

from __future__ import annotations

import html
import io
import time
from contextlib import contextmanager
from email.utils import formatdate
from typing import TYPE_CHECKING

from gradsharding_reducer.folder_store.storage import Damaged, Stopped, read_record

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from pathlib import Path

    from gradsharding_reducer.folder_store.storage import DataFile, Record, Storage


class Replaced(Exception):
    """An object was replaced or deleted while it was being read."""


class Reply:
    """A response with its body in memory. ``length`` is the number of unread bytes."""

    def __init__(self, status: int, headers: Mapping[str, str] = {}, body: bytes = b"") -> None:
        self.status = status
        self.headers = {
            "Server": "Folder",
            "Date": formatdate(time.time(), usegmt=True),
            "x-amz-request-id": "0",
            **headers,
        }
        self.getheader = self.headers.get
        self.length = len(body)
        self._body = io.BytesIO(body)

    def read(self, limit: int) -> bytes:
        """Return up to ``limit`` of the next bytes, and none only at the end."""
        data = self._body.read(limit)
        self.length -= len(data)
        return data

    read1 = read

    def readinto(self, view: memoryview) -> int:
        """Like ``read``, but into a buffer. Returns the number of bytes."""
        count = self._body.readinto(view)
        self.length -= count
        return count


class FileReply(Reply):
    """A response whose body is read on demand from an object's data files.

    Reading raises Replaced or Stopped. No file stays open, because a reducer may hold a response
    for each of a thousand updates.
    """

    def __init__(
        self, head: Reply, storage: Storage, path: Path, record: Record, wanted: range
    ) -> None:
        super().__init__(head.status, head.headers)
        self.length = len(wanted)
        self._storage = storage
        self._path = path
        self._record = record
        self._end = wanted.stop

    def read(self, limit: int) -> bytes:
        if not self.length or not limit:
            return b""
        with self._opened() as (file, available):
            data = file.read(min(limit, available))
        self.length -= len(data)
        return data

    def readinto(self, view: memoryview) -> int:
        with self._opened() as (file, available):
            count = file.readinto(view[:available])
        self.length -= count
        return count

    @contextmanager
    def _opened(self) -> Iterator[tuple[io.FileIO, int]]:
        """Yield the file that has the next byte at its position, and how much to read there."""
        data, offset = _locate(self._record.files, self._end - self.length)
        path = self._storage.data / data.name
        try:
            if path.stat().st_size != data.size:
                raise Damaged(path)
            self._storage.check_data(data)
            with path.open("rb", buffering=0) as file:
                file.seek(offset)
                yield file, min(data.size - offset, self.length)
        except FileNotFoundError:
            if read_record(self._path) != self._record:
                raise Replaced from None
            self._storage.fail(Damaged(path))
            raise Stopped from None
        except OSError as failure:
            self._storage.fail(failure)
            raise Stopped from None


def _locate(files: Iterable[DataFile], offset: int) -> tuple[DataFile, int]:
    for file in files:
        if offset < file.size:
            break
        offset -= file.size
    return file, offset


def error(status: int, code: str) -> Reply:
    """Build an S3 error."""
    return Reply(status, body=element("Error", Code=code).encode())


def stopped() -> Reply:
    """Build an error that no client retries. The trial itself reports its cause."""
    return error(422, "TrialStoreFailed")


def document(root: str, *elements: str, **fields: object) -> Reply:
    """Build a successful response in XML."""
    return Reply(200, body=element(root, *elements, **fields).encode())


def element(tag: str, *elements: str, **fields: object) -> str:
    """Write an XML element with other elements, and with children that hold only text."""
    texts = [f"<{name}>{html.escape(str(text))}</{name}>" for name, text in fields.items()]
    return f"<{tag}>{''.join([*elements, *texts])}</{tag}>"

"""Present local files and S3 objects as one read-only bucket, for a round's collector."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, cast

from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding.errors import UpdateError

MAX_OPEN_FILES = 16
"""Files that one reader keeps open. macOS allows 256 per process by default."""


class _File(NamedTuple):
    path: Path
    state: tuple[int, int, int]


class InputBucket:
    """The reading methods of ``Bucket``, over files and objects that are added under new keys."""

    name = "inputs"

    def __init__(self) -> None:
        self._infos: dict[str, ObjectInfo] = {}
        self._files: dict[str, _File] = {}
        self._objects: dict[str, tuple[Bucket, ObjectInfo]] = {}

    def add_file(self, key: str, path: Path) -> None:
        """Add a local file in its current state. Raises OSError."""
        self._files[key] = file = _File(path, _state(path))
        # The output's header depends on the ETags, and must not change with modification times.
        self._infos[key] = ObjectInfo(key, file.state[0], "file", "1970-01-01T00:00:00Z")

    def add_object(self, key: str, bucket: Bucket, info: ObjectInfo) -> None:
        """Add an object, pinned by its ETag."""
        self._objects[key] = bucket, info
        self._infos[key] = replace(info, key=key, version_id=None, metadata={})

    @property
    def is_remote(self) -> bool:
        """Whether any read goes to a store."""
        return bool(self._objects)

    @property
    def paths(self) -> set[Path]:
        """The local files."""
        return {file.path for file in self._files.values()}

    def as_bucket(self) -> Bucket:
        """Return this object for code that takes a ``Bucket`` but only reads from it."""
        return cast("Bucket", self)

    def list(self, prefix: str, _limit: int | None = None) -> Iterator[ObjectInfo]:
        """List the keys under a prefix in order."""
        return (self._infos[key] for key in sorted(self._infos) if key.startswith(prefix))

    def stat(self, key: str, _version_id: str | None = None) -> ObjectInfo | None:
        """Describe a key as it was when it was added."""
        return self._infos.get(key)

    def read(
        self, key: str, start: int, length: int, _etag: str = "", _version_id: str | None = None
    ) -> bytes:
        """Read a range. Raises UpdateError for a file, and StoreError for an object."""
        if key in self._objects:
            bucket, info = self._objects[key]
            return bucket.read(info.key, start, length, info.etag)
        data = bytearray(length)
        with self.reader() as read_into:
            read_into(key, start, memoryview(data))
        return bytes(data)

    def presign_get(self, key: str, *_: object) -> str:
        """Return the key itself: inputs are read in this process, without URLs."""
        return key

    def read_first(self, key: str, length: int, _etag: str) -> tuple[ObjectInfo, bytes]:
        """Combine ``stat`` and a ``read`` from the start."""
        return self._infos[key], self.read(key, 0, length)

    @contextmanager
    def reader(self) -> Iterator[Callable[[str, int, memoryview], None]]:
        """Yield a function for one thread that fills a buffer from a key and an offset.

        Files are not mapped: mapped pages count as resident memory, and truncation raises SIGBUS.
        """
        opened: dict[str, int] = {}

        def read_into(key: str, offset: int, view: memoryview) -> None:
            if key in self._objects:
                view[:] = self.read(key, offset, len(view))
                return
            path = self._files[key].path
            try:
                if key not in opened:
                    if len(opened) == MAX_OPEN_FILES:
                        os.close(opened.pop(next(iter(opened))))
                    opened[key] = os.open(path, os.O_RDONLY)
                while len(view):
                    count = os.preadv(opened[key], [view], offset)
                    if not count:
                        raise _changed(path)
                    view = view[count:]
                    offset = offset + count
            except OSError as error:
                raise UpdateError(f"cannot read {path}: {error.strerror}") from None

        try:
            yield read_into
        finally:
            for descriptor in opened.values():
                os.close(descriptor)

    def check_unchanged(self, prefix: str) -> None:
        """Raise UpdateError if a file under the prefix has changed since it was added."""
        for key, (path, state) in self._files.items():
            if key.startswith(prefix) and not (path.exists() and _state(path) == state):
                raise _changed(path)


def _state(path: Path) -> tuple[int, int, int]:
    found = path.stat()
    return found.st_size, found.st_mtime_ns, found.st_ino


def _changed(path: Path) -> UpdateError:
    return UpdateError(
        f"the file {path} changed while it was being read: finish writing it, then retry"
    )

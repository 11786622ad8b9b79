"""Read the start of a file while the rest is written, so that computing and transferring overlap."""

from __future__ import annotations

import os
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from gradsharding._site.model_files.filesystem import explain_full_disk

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from concurrent.futures import Future
    from pathlib import Path


_STEP_BYTES = 1 << 20
"""Readers are woken at most once per this many bytes, because each time costs a thread switch."""


class GrowingFile(os.PathLike[str]):
    """A file of known size whose bytes become final from front to back. Thread-safe."""

    def __init__(self, path: Path, size: int) -> None:
        self.path = path
        self.size = size
        self._changed = threading.Condition()
        self._end = 0
        self._error: BaseException | None = None

    def __fspath__(self) -> str:
        return str(self.path)

    def extend_to(self, end: int) -> None:
        """Declare the first ``end`` bytes final."""
        with self._changed:
            self._end = end
            self._changed.notify_all()

    def wait(self, end: int) -> None:
        """Wait until the first ``end`` bytes are final. Raises the writer's error, if it fails."""
        end = min(end, self.size)
        with self._changed:
            self._changed.wait_for(lambda: self._end >= end or self._error is not None)
            if self._end < end and self._error is not None:
                raise self._error

    def write(self, chunks: Iterable[bytes | memoryview]) -> None:
        """Write the file, unless the reader fails first.

        The last byte is final only once ``chunks`` has ended without an error.
        """
        with (
            explain_full_disk(self.path, "for the update", needed=self.size),
            self.path.open("wb") as file,
        ):
            due = 0
            for chunk in chunks:
                if self._error is not None:
                    raise self._error
                file.write(chunk)
                if due <= (end := file.tell()) < self.size:
                    file.flush()
                    self.extend_to(end)
                    due = end + _STEP_BYTES
        self.extend_to(self.size)

    @contextmanager
    def alongside[T](self, work: Callable[[], T]) -> Iterator[Future[T]]:
        """Run the writer or the reader in a thread, while the block does the other's work.

        An error in either ends ``wait`` and ``write``. The thread has ended when the block is left.
        """
        from concurrent.futures import ThreadPoolExecutor  # a third of the client's import time

        with ThreadPoolExecutor(1) as pool, self._sharing_errors():
            yield pool.submit(self._sharing_errors()(work))

    @contextmanager
    def _sharing_errors(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            with self._changed:
                self._error = self._error or error
                self._changed.notify_all()
            raise

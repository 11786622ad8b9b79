"""Parse sites' long headers, indexes and configs in a subprocess with limited memory.

Parsing a malicious 16 MiB header would take seconds, mostly holding the GIL, and hundreds of MiB.
That would stall every other round in the operator, or get its container killed. The subprocess
starts on first use, and exits when it is idle or its parent has exited for any reason.

There is only one subprocess, because several would multiply the memory that hostile headers take.
The pipes carry plain values in ``marshal``'s format, because JSON can make a string six times as
long. Only this module writes that format; a site's bytes are never interpreted as it.
"""

import atexit
import marshal
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from gradsharding.errors import UpdateError
from gradsharding.formats import FORMATS, Format, TensorEntry, UpdateHeader
from gradsharding.formats.checkpoint import INTERPRETED, Index, parse_index
from gradsharding.formats.metadata.encoding import as_update
from gradsharding.formats.metadata.frozen import FROZEN
from gradsharding.formats.metadata.masked import MASKED
from gradsharding.formats.model_config import meaning_of
from gradsharding.planning.inputs.layout import passthrough

IN_PLACE_BYTES = 64 * 1024
"""Documents and metadata up to this size are parsed in process, which is faster than the pipe."""

MEMORY_BYTES = 176 << 20
"""What the subprocess may allocate. It is enough for a header of the maximum size that is full of
tensors, and fits beside 300 series in the operator's default of 512 MiB."""

IDLE_SECONDS = 60.0
_LENGTH_BYTES = 8
_RESTART_BYTES = 4 << 20
"""The subprocess ends after a longer document, so that its memory is free for the result."""
_MAX_MARK = 2 * IN_PLACE_BYTES
"""Characters kept of a metadata value. The reader of each key rejects or ignores one this long."""
_KEPT = (*INTERPRETED, MASKED, FROZEN)
"""The metadata that a round reads. Only a file has the last two keys, and never an index."""
_READERS = dict(FORMATS)
"""Formats registered at import time, which the subprocess also knows. Formats registered later
are parsed in process."""


class _Process:
    """Handle to the worker subprocess, which serves one request at a time."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self._child: subprocess.Popen[bytes] | None = None

    def parse(self, kind: str, size: int, *arguments: Any) -> Any:
        """Run one of ``_PARSERS`` on a document of ``size`` bytes. Raises UpdateError."""
        with self.lock:
            response = self._send(kind, arguments)
            if size > _RESTART_BYTES:
                self.end()
        error, result = marshal.loads(response)  # noqa: S302 - written by _respond
        if error:
            raise UpdateError(error)
        return result

    def _send(self, kind: str, arguments: tuple[Any, ...]) -> bytes:
        """Send a request, retrying once if the worker exits. Raises UpdateError the second time."""
        for _ in range(2):
            child = self._running()
            assert child.stdin is not None
            assert child.stdout is not None
            try:
                _write(child.stdin, marshal.dumps((kind, arguments)))
                return _read(child.stdout)
            except (OSError, EOFError):
                self.end()
            except BaseException:
                self.end()  # after Ctrl-C, the next request would get this one's response
                raise
        raise UpdateError(
            f"the parser process crashed on its {kind}, probably because it ran out of memory"
        )

    def _running(self) -> subprocess.Popen[bytes]:
        if self._child is None or self._child.poll() is not None:
            self.end()
            command = [sys.executable, "-P", "-m", __name__]
            self._child = subprocess.Popen(  # noqa: S603 - this very module
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
        return self._child

    def end(self) -> None:
        """Kill the worker, if there is one."""
        child = self._child
        self._child = None
        if child is None:
            return
        child.kill()
        child.wait()
        for pipe in (child.stdin, child.stdout):
            assert pipe is not None
            with suppress(OSError):  # unsent buffered data
                pipe.close()


_process = _Process()


@atexit.register
def end() -> None:
    """Stop the worker. The next long header starts a new one."""
    with _process.lock:
        _process.end()


def parse_in_subprocess(reader: Format, header: bytes, object_size: int) -> UpdateHeader:
    """Parse an update's header with ``reader.parse`` and ``as_update``. Raises UpdateError.

    Long headers lose the metadata that no round would pass on.
    """
    format_ = next((name for name, known in _READERS.items() if known is reader), None)
    if len(header) <= IN_PLACE_BYTES or format_ is None:
        return as_update(reader.parse(header, object_size))
    fields = _process.parse("header", len(header), format_, header, object_size)
    data_start, columns, metadata, encodings = fields
    tensors = tuple(map(TensorEntry, *columns))
    return UpdateHeader(data_start, tensors, metadata, (), encodings)


def index_in_subprocess(text: bytes) -> Index:
    """Parse an index with ``parse_index``. Raises UpdateError."""
    if len(text) <= IN_PLACE_BYTES:
        return parse_index(text)
    return Index(*_process.parse("index", len(text), text))


def meaning_in_subprocess(files: Mapping[str, bytes]) -> dict[str, Any]:
    """Parse config files with ``meaning_of``. Raises UpdateError."""
    size = sum(map(len, files.values()))
    if size <= IN_PLACE_BYTES:
        return meaning_of(files)
    return dict(_process.parse("config", size, dict(files)))


def _header_fields(format_: str, header: bytes, object_size: int) -> tuple[Any, ...]:
    parsed = as_update(_READERS[format_].parse(header, object_size))
    metadata = passthrough(parsed.metadata) | _marks(parsed.metadata)
    columns = list(zip(*parsed.tensors, strict=True))
    return parsed.data_start, columns, metadata, parsed.encodings


def _index_fields(text: bytes) -> tuple[Any, ...]:
    index = parse_index(text)
    return index.tensors, _marks(index.metadata)


def _marks(metadata: Mapping[str, str]) -> dict[str, str]:
    return {key: metadata[key][:_MAX_MARK] for key in _KEPT if key in metadata}


_PARSERS: dict[str, Callable[..., Any]] = {
    "header": _header_fields,
    "index": _index_fields,
    "config": meaning_of,
}


def _respond(kind: str, arguments: tuple[Any, ...]) -> bytes:
    """Serialize the message of an UpdateError, which is empty on success, and the result."""
    try:
        with suppress(MemoryError):
            return marshal.dumps(("", _PARSERS[kind](*arguments)))
        message = (
            f"its {kind} takes more than {MEMORY_BYTES >> 20} MiB of memory to parse: "
            "save it with fewer or shorter entries"
        )
    except UpdateError as error:
        message = str(error)
    return marshal.dumps((message, None))


def serve(requests: IO[bytes], responses: IO[bytes], idle_seconds: float = IDLE_SECONDS) -> None:
    """Serve requests until end of input, or until none arrives for ``idle_seconds``."""
    with suppress(EOFError):
        # On Windows, select() does not work on pipes.
        while sys.platform == "win32" or select.select([requests], [], [], idle_seconds)[0]:
            kind, arguments = marshal.loads(_read(requests))  # noqa: S302 - written by _send
            _write(responses, _respond(kind, arguments))


def _write(pipe: IO[bytes], message: bytes) -> None:
    pipe.write(len(message).to_bytes(_LENGTH_BYTES))
    pipe.write(message)
    pipe.flush()


def _read(pipe: IO[bytes]) -> bytes:
    """Read one message. Raises EOFError if the other process has ended."""
    length = int.from_bytes(pipe.read(_LENGTH_BYTES))
    message = pipe.read(length)
    if not message or len(message) < length:
        raise EOFError
    return message


def _limit_memory() -> None:
    """Make allocations fail before the container is full: the kernel may kill all its processes."""
    import resource  # Windows lacks it

    data_pages = int(Path("/proc/self/statm").read_bytes().split()[5])
    limit = data_pages * resource.getpagesize() + MEMORY_BYTES
    with suppress(ValueError):  # the inherited limit is lower
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    if sys.platform == "linux":
        with suppress(OSError):  # a sandbox may hide /proc
            _limit_memory()
    serve(sys.stdin.buffer, sys.stdout.buffer)

"""Parse sites' long headers, indexes and configs in a subprocess with limited memory.

Parsing a malicious 16 MiB header would take seconds, mostly holding the GIL, and hundreds of MiB.
That would stall every other round in the operator, or get its container killed. The subprocess
starts on first use, and exits when it is idle or its parent has exited for any reason.

There is only one subprocess, because several would multiply the memory that hostile headers take.

A result consists of tables, such as the list of tensors, which cross the pipe as JSON in small
batches of rows. Python stores a whole string with four bytes per character if one character needs
that many, so one emoji in a single large JSON text would quadruple its memory in both processes.
"""

import atexit
import json
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import IO, Any

from gradsharding._coordinator.planning.inputs.layout import passthrough
from gradsharding.errors import UpdateError
from gradsharding.formats import FORMATS, Format, TensorEntry, UpdateHeader
from gradsharding.formats.checkpoint import INTERPRETED, Index, parse_index
from gradsharding.formats.header import MAX_NAME
from gradsharding.formats.metadata.buffers import BUFFERS
from gradsharding.formats.metadata.encoding import as_update
from gradsharding.formats.metadata.frozen import FROZEN
from gradsharding.formats.metadata.masked import MASKED
from gradsharding.formats.metadata.preparation import PREPARATION
from gradsharding.formats.model_config import meaning_with_order

IN_PLACE_BYTES = 64 * 1024
"""Documents and metadata up to this size are parsed in process, which is faster than the pipe."""

MEMORY_BYTES = 176 << 20
"""The subprocess's memory limit. It is enough to parse a 16 MiB header full of tensors. An
operator that runs 300 series still has this much left of its default limit of 512 MiB."""

IDLE_SECONDS = 60.0
_LENGTH_BYTES = 8
_BATCH_ROWS = 500
_RESTART_BYTES = 4 << 20
"""After a request above this size, the parent kills the subprocess before it decodes the response.
Otherwise both processes would hold the memory for a large header at the same time."""
_MAX_MARK = 2 * IN_PLACE_BYTES
"""The values of the ``_KEPT`` keys are cut to this many characters. That changes no result, because
a round rejects or ignores a value of this length anyway."""
_KEPT = (*INTERPRETED, MASKED, FROZEN, BUFFERS, *PREPARATION)
"""The metadata keys that a round reads. Only the ``INTERPRETED`` ones also occur in indexes."""
_READERS = dict(FORMATS)
"""Formats registered at import time, which the subprocess also knows. Formats registered later
are parsed in process."""

_Documents = Mapping[str, bytes]
_Tables = list[Iterable[Any]]


class _Process:
    """Handle to the worker subprocess, which serves one request at a time."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self._child: subprocess.Popen[bytes] | None = None

    def parse(self, kind: str, documents: _Documents, *arguments: str | int) -> _Tables:
        """Run one of ``_PARSERS``. Raises UpdateError."""
        request = [_encode([kind, list(documents), arguments]), *documents.values()]
        with self.lock:
            error, tables = self._send(kind, request)
            if sum(map(len, request)) > _RESTART_BYTES:
                self.end()
        if error:
            raise UpdateError(error)
        return [_rows(batches) for batches in tables]

    def _send(self, kind: str, request: list[bytes]) -> tuple[str, list[list[bytes]]]:
        """Send a request, retrying once if the worker exits. Raises UpdateError the second time."""
        for _ in range(2):
            child = self._running()
            assert child.stdin is not None
            assert child.stdout is not None
            try:
                for message in request:
                    _write(child.stdin, message)
                error, count = json.loads(_read(child.stdout))
                return error, [_read_table(child.stdout) for _ in range(count)]
            except OSError, EOFError:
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
    tables = _process.parse("header", {"header": header}, format_, object_size)
    (data_start,), rows, metadata, encodings = tables
    tensors = tuple(
        TensorEntry(name, sys.intern(dtype), tuple(shape), start, end)
        for name, dtype, shape, start, end in rows
    )
    return UpdateHeader(data_start, tensors, dict(metadata), (), dict(encodings))


def index_in_subprocess(text: bytes) -> Index:
    """Parse an index with ``parse_index``. Raises UpdateError."""
    if len(text) <= IN_PLACE_BYTES:
        return parse_index(text)
    metadata, files, *names = _process.parse("index", {"index": text})
    tensors = dict(zip(files, map(frozenset, names), strict=True))
    return Index(tensors, dict(metadata))


def meaning_in_subprocess(files: Mapping[str, bytes]) -> dict[str, Any]:
    """Parse config files with ``meaning_with_order``. Raises UpdateError."""
    size = sum(map(len, files.values()))
    if size <= IN_PLACE_BYTES:
        return meaning_with_order(files)
    (fields,) = _process.parse("config", files)
    return dict(fields)


def _header_tables(documents: _Documents, format_: str, object_size: int) -> _Tables:
    parsed = as_update(_READERS[format_].parse(documents["header"], object_size))
    metadata = passthrough(parsed.metadata) | _marks(parsed.metadata)
    return [[parsed.data_start], parsed.tensors, metadata.items(), parsed.encodings.items()]


def _index_tables(documents: _Documents) -> _Tables:
    index = parse_index(documents["index"])
    tables: _Tables = [_marks(index.metadata).items(), index.tensors.keys()]
    for names in index.tensors.values():
        # A longer name matches no tensor, whether it is cut or not.
        tables.append([name[: MAX_NAME + 1] for name in names])
    return tables


def _config_tables(documents: _Documents) -> _Tables:
    return [meaning_with_order(documents).items()]


def _marks(metadata: Mapping[str, str]) -> dict[str, str]:
    return {key: metadata[key][:_MAX_MARK] for key in _KEPT if key in metadata}


_PARSERS: dict[str, Callable[..., _Tables]] = {
    "header": _header_tables,
    "index": _index_tables,
    "config": _config_tables,
}


def _parse(kind: str, documents: _Documents, arguments: list[Any]) -> tuple[str, _Tables]:
    """Return the message of an UpdateError, which is empty on success, and the result."""
    try:
        with suppress(MemoryError):
            return "", _PARSERS[kind](documents, *arguments)
        message = (
            f"its {kind} takes more than {MEMORY_BYTES >> 20} MiB of memory to parse: "
            "save it with fewer or shorter entries"
        )
    except UpdateError as error:
        message = str(error)
    return message, []


def serve(requests: IO[bytes], responses: IO[bytes], idle_seconds: float = IDLE_SECONDS) -> None:
    """Serve requests until end of input, or until none arrives for ``idle_seconds``."""
    with suppress(EOFError):
        # On Windows, select() does not work on pipes.
        while sys.platform == "win32" or select.select([requests], [], [], idle_seconds)[0]:
            _respond(requests, responses)


def _respond(requests: IO[bytes], responses: IO[bytes]) -> None:
    kind, names, arguments = json.loads(_read(requests))
    documents = {name: _read(requests) for name in names}
    error, tables = _parse(kind, documents, arguments)
    _write(responses, _encode([error, len(tables)]))
    for table in tables:
        _write_table(responses, table)


def _write_table(pipe: IO[bytes], table: Iterable[Any]) -> None:
    """Write batches of rows, and then an empty message."""
    rows = iter(table)
    while batch := list(islice(rows, _BATCH_ROWS)):
        _write(pipe, _encode(batch))
    _write(pipe, b"")


def _read_table(pipe: IO[bytes]) -> list[bytes]:
    batches = []
    while batch := _read(pipe):
        batches.append(batch)
    return batches


def _rows(batches: list[bytes]) -> Iterator[Any]:
    for batch in batches:
        yield from json.loads(batch)


def _encode(value: object) -> bytes:
    """Serialize without the escapes that would triple the size of non-ASCII text."""
    return json.dumps(value, ensure_ascii=False).encode(errors="surrogatepass")


def _write(pipe: IO[bytes], message: bytes) -> None:
    pipe.write(len(message).to_bytes(_LENGTH_BYTES))
    pipe.write(message)
    pipe.flush()


def _read(pipe: IO[bytes]) -> bytes:
    """Read one message. Raises EOFError if the other process has ended."""
    prefix = pipe.read(_LENGTH_BYTES)
    length = int.from_bytes(prefix)
    message = pipe.read(length)
    if len(prefix) < _LENGTH_BYTES or len(message) < length:
        raise EOFError
    return message


def _limit_memory() -> None:
    """Make large allocations fail, because a full container could get the operator killed too."""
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

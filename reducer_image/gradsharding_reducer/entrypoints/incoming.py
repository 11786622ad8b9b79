"""Task decoding, signal handling and error reporting for all entry points. Imports no numpy."""

import os
import signal
import sys
import threading
import time
import zlib
from collections.abc import Callable
from typing import BinaryIO

from gradsharding_reducer import kernels
from gradsharding_reducer.invocation import small_threads
from gradsharding_reducer.invocation.failures import (
    DISK_CAUSE,
    STORE_CAUSE,
    DiskFailure,
    ReducerFailure,
    StoreFailure,
)
from gradsharding_reducer.task import ContractError, ReduceTask

UNPACKED_LIMIT = 16 << 20
"""The maximum size of a decompressed task in bytes."""

PROGRESS_SECONDS = 0.25

_GZIP_MAGIC = b"\x1f\x8b"


class TaskTooLargeError(ContractError):
    """The task exceeds UNPACKED_LIMIT."""


def read_task(document: bytes, gzipped: bool = False) -> ReduceTask:
    """Parse a task from JSON or gzipped JSON, detected by its magic bytes. Raises ContractError."""
    if gzipped or document.startswith(_GZIP_MAGIC):
        unpacker = zlib.decompressobj(wbits=31)
        try:
            document = unpacker.decompress(document, UNPACKED_LIMIT + 1)
        except zlib.error as error:
            raise ContractError(f"task is not valid gzip: {error}") from None
        if len(document) <= UNPACKED_LIMIT and not unpacker.eof:
            raise ContractError("task is not valid gzip: the data is truncated")
    if len(document) > UNPACKED_LIMIT:
        raise TaskTooLargeError(
            f"task exceeds {UNPACKED_LIMIT >> 20} MiB uncompressed: use more shards"
        )
    return ReduceTask.from_json(document)


def check_kernels_setting() -> None:
    """Raise ReducerFailure if ``GRADSHARDING_KERNELS`` is invalid."""
    try:
        kernels.numpy_requested()
    except ValueError as error:
        raise ReducerFailure(str(error)) from None


def on_sigterm(callback: Callable[[], None]) -> None:
    """Call ``callback`` in a dedicated thread on SIGTERM. Must be called from the main thread.

    A signal handler would interrupt the folding thread, possibly while it holds a lock that
    ``callback`` needs. Instead, the signal is blocked in this and all later threads, and one
    thread waits for it.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def wait() -> None:
        signal.sigwait({signal.SIGTERM})
        callback()

    small_threads.start([threading.Thread(target=wait, daemon=True, name="sigterm")])


def reserve_stdout() -> BinaryIO:
    """Return standard output for results alone, and discard what a user's function prints."""
    sys.stdout.flush()
    results = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    discard = os.open(os.devnull, os.O_WRONLY)
    os.dup2(discard, sys.stdout.fileno())
    os.close(discard)
    return results


def describe(error: Exception) -> str:
    """Return the error message for a failed invocation, without URLs."""
    if isinstance(error, MemoryError):
        return "OutOfMemory: this task's ranges and parts do not fit within the memory cap"
    if isinstance(error, ReducerFailure | ContractError):
        return str(error)
    if isinstance(error, OSError):
        return f"{type(error).__name__}: {error.strerror}"
    return f"internal reducer error: {type(error).__name__}"  # the message could contain a URL


def error_document(error: Exception) -> dict[str, object]:
    """Describe a failed invocation to its caller. Earlier coordinators read only ``error``."""
    document: dict[str, object] = {"error": describe(error)}
    if isinstance(error, StoreFailure):
        document["cause"] = STORE_CAUSE
        if error.failed_input is not None:
            document["input"] = error.failed_input._asdict()
    elif isinstance(error, DiskFailure):
        document["cause"] = DISK_CAUSE
    return document


def progress_reporter() -> Callable[[int], None]:
    """Return a callback that logs ``progress BYTES``, at most once per PROGRESS_SECONDS."""
    last_report = 0.0

    def report(count: int) -> None:
        nonlocal last_report
        now = time.monotonic()
        if now >= last_report + PROGRESS_SECONDS:
            last_report = now
            log_line(f"progress {count}")

    return report


def log_line(line: str) -> None:
    """Write one line to stderr."""
    sys.stderr.write(line + "\n")
    sys.stderr.flush()

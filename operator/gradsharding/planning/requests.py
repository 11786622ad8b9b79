"""Count a round's store requests, excluding those in which reducers transfer tensor data.

The counts were taken from fault-free rounds and are checked by a test.
"""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection


class Requests(NamedTuple):
    """Request counts by price class: ``gets`` (GET, HEAD) and ``puts`` (PUT, POST, LIST)."""

    gets: int
    puts: int


ROUND = Requests(9, 12)
"""Operator requests per round."""

MEASURING = Requests(5, 4)
"""Operator requests per revision before the last, such as a measurement pass."""

VECTOR = Requests(12, 6)
"""Operator requests per state vector or output file, each completed and checked like the model."""

CLIENT = Requests(1, 0)
"""Operator requests per update file, to read its header. An index, or a header over 64 KiB, takes
two."""

BEFORE = Requests(2, 0)
"""Operator requests per base or previous state object."""

SHARD = Requests(1, 0)
"""Operator requests per shard of each revision."""

UPLOAD_LIMIT = 5 << 30
"""S3's limit for a single PUT. Clients upload larger files in parts of ``UPLOAD_PART``."""

UPLOAD_PART = 64 << 20


def total(*counted: tuple[int, Requests]) -> Requests:
    """Sum ``(count, requests)`` pairs."""
    return Requests(
        sum(times * one.gets for times, one in counted),
        sum(times * one.puts for times, one in counted),
    )


def of_updates(size: int, clients: int, folders: Collection[int] = ()) -> Requests:
    """Count the clients' PUTs and the operator's GETs for updates of ``size`` bytes.

    ``folders`` gives the file count of each multi-file update. A manifest does not record the
    files' sizes, so they are assumed to be equal.
    """
    sent = (clients - len(folders)) * _upload_puts(size)
    sent += sum(files * _upload_puts(ceil(size / files)) + 1 for files in folders)
    read = clients + len(folders) + sum(folders)
    return total((read, CLIENT), (1, Requests(0, sent)))


def repeated_checks(companions: int) -> Requests:
    """Count the GETs beyond ``VECTOR`` in a round with this many state vectors and patches.

    The outputs are completed one by one, and all are checked again after each. ``VECTOR`` includes
    those checks for up to two.
    """
    return Requests(3 * companions * max(0, companions - 2), 0)


def of_readers(readers: int, files: int) -> int:
    """Count the GETs that download the output, including the index if it has ``files``."""
    return readers * (files + 1 if files else 1)


def _upload_puts(size: int) -> int:
    """Count the requests that upload a file: one PUT, or the parts plus create and complete."""
    return 1 if size <= UPLOAD_LIMIT else ceil(size / UPLOAD_PART) + 2

"""The options that every step of an upload or a download passes along."""

import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

from gradsharding._shared.transfer_sizes import PART_BYTES, PIECE_BYTES

POLL_SECONDS = 2.0

_SIZE = re.compile(r"(\d{1,20}(?:\.\d{1,20})?(?:e\d{1,2})?) *(?:([kmgt])(i?))?b?", re.ASCII)

Progress = Callable[[int, int], object]
"""Receives the bytes that are done, and the total."""


def ignore_step_progress(_step: str, _done: int, _total: int) -> None:
    """Do nothing: the default ``step_progress`` of a federation."""


@dataclass(frozen=True)
class _Options:
    parallel: int = 4
    progress: Progress = lambda _done, _all: None

    def within(self, before: int, total: int) -> Self:
        """Return the options for one of several files, whose progress follows ``before`` bytes."""
        return replace(self, progress=lambda done, _size: self.progress(before + done, total))


@dataclass(frozen=True)
class UploadOptions(_Options):
    """The arguments of ``upload``. ``origin`` identifies the machine and path of the content."""

    replace: bool = False
    part_bytes: int = PART_BYTES
    origin: str | None = None


@dataclass(frozen=True)
class DownloadOptions(_Options):
    """The arguments of ``download``."""

    piece_bytes: int = PIECE_BYTES
    wait_seconds: float = 0.0
    poll_seconds: float = POLL_SECONDS
    config: Sequence[str] = ()
    config_folder: str | os.PathLike[str] | None = None
    known_config: dict[str, Any] | None = None
    shard_size: int | None = None


def parse_shard_size(size: float | str) -> int:
    """Return the bytes of a size such as ``5GB`` (powers of 1000) or ``500MiB`` (of 1024).

    Raises ValueError.
    """
    count = 0
    if match := _SIZE.fullmatch(str(size).strip().lower().replace("e+", "e")):
        number, prefix, binary = match.groups()
        base = 1024 if binary else 1000
        power = "kmgt".index(prefix) + 1 if prefix else 0
        count = round(float(number) * base**power)
    if count < 1:
        raise ValueError(
            f"invalid shard size {size!r}: specify a positive number of bytes, or a size such as "
            "5GB or 500MiB"
        )
    return count

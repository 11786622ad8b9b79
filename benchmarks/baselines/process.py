"""What all baselines do as a process, whatever they average."""

from __future__ import annotations

import json
import os
import sys
import time
from typing import TYPE_CHECKING, Any, NoReturn

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


def answer(handle: Callable[[Mapping[str, Any]], dict[str, Any]]) -> NoReturn:
    """Be one function: a JSON job from standard input, its answer to standard output, with the peak of
    memory and the seconds that the job took, without the start and the end of the process."""
    begun = time.monotonic()
    done = handle(json.load(sys.stdin))
    worked = time.monotonic() - begun
    sys.stdout.write(json.dumps({**done, "peak_bytes": peak_bytes(), "worked": worked}) + "\n")
    leave(0)


def leave(status: int) -> NoReturn:
    """End without taking the interpreter apart. A function of a cloud is billed up to its answer, and
    with a small share of a processor that end is long."""
    sys.stdout.flush()
    os._exit(status)


def peak_bytes() -> int:
    """The most resident memory that this process has had, as Linux counts it."""
    with open("/proc/self/status", encoding="utf-8") as status:  # noqa: PTH123
        for line in status:
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) * 1024
    return 0

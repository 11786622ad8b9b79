"""Functions of the baselines: one process for each call, under the caps that the kernel enforces.

The memory cap is the local platform's, by the same program and the same cgroups, so that a
baseline dies exactly where one of ours would. The processor quota is ``quota.py``'s.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from typing import TYPE_CHECKING, NamedTuple, Self

import quota

from gradsharding.platforms.local import capped
from gradsharding.platforms.local.cgroups import CgroupOwner, owners, remove

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

MIB = 1 << 20
MB_PER_PROCESSOR = 1769
"""Of Lambda: the memory that comes with a whole processor."""

UP_TO_ANSWER = "timed up to its answer"
"""So runs say of a call; in older ones it went on until its interpreter was taken apart."""

PASSED_ON = ("PATH", "LD_LIBRARY_PATH")

_PROBE_CAP = 32 * MIB
_HUNGRY = (sys.executable, "-I", "-S", "-c", f"b'x' * {3 * _PROBE_CAP}")
_NO_MEMORY = re.compile(r"MemoryError|[Cc]annot allocate memory|bad_alloc")


class Size(NamedTuple):
    """What a function has: its memory, and the share of a processor; None: all it can get."""

    memory_mib: int
    share: float | None = None

    @classmethod
    def of_lambda(cls, memory_mib: int) -> Size:
        """The size with the processor that Lambda gives to so much memory."""
        return cls(memory_mib, memory_mib / MB_PER_PROCESSOR)


class Ended(NamedTuple):
    """A call that is over. ``oom``: killed for its memory, or refused more of it."""

    stdout: bytes
    stderr: str
    status: int
    seconds: float
    oom: bool


class FunctionBroke(RuntimeError):
    """A function ended with an error that is not a lack of memory."""


class Functions:
    """Starts functions. A context manager, which removes its cgroups at the end."""

    def __init__(self) -> None:
        self.quota_folder = quota.folder()
        self._owner: CgroupOwner | None = None

    def __enter__(self) -> Self:
        for owner in owners():
            self._owner = owner
            try:
                owner.sweep()
                if self.run(_HUNGRY, b"", Size(_PROBE_CAP // MIB)).oom:
                    return self
            except OSError:
                pass
            owner.close()
        raise SystemExit(
            "The side-by-side benchmarks need a memory cgroup that this user may make."
        )

    def __exit__(self, *_: object) -> None:
        if self._owner is not None:
            self._owner.close()

    @property
    def enforced(self) -> str:
        """What is enforced here, for the page."""
        assert self._owner is not None
        processor = (
            "cgroup-v1, cpu.cfs_quota_us, periods of 20 ms" if self.quota_folder else "nothing"
        )
        return f"memory by {self._owner.kind}, processor quota by {processor}"

    def run(
        self,
        command: Sequence[str],
        stdin: bytes,
        size: Size,
        environment: Mapping[str, str] | None = None,
    ) -> Ended:
        """Run one function to its end. Call it in a thread that lives as long: the kernel ends the
        function with it."""
        assert self._owner is not None
        cgroup = self._owner.create(size.memory_mib * MIB)
        wrapper = [sys.executable, "-I", "-S", str(capped.__file__)]
        wrapper += [str(os.getpid()), self._owner.kind, str(cgroup)]
        started = time.monotonic()
        try:
            done = subprocess.run(
                [*wrapper, *self.throttled(command, size.share)],
                input=stdin,
                capture_output=True,
                check=False,
                env={
                    **{name: os.environ[name] for name in PASSED_ON if name in os.environ},
                    "LANG": "C.UTF-8",
                    "OPENBLAS_NUM_THREADS": "1",
                    **(environment or {}),
                },
            )
            seconds = time.monotonic() - started
            kills = self._owner.oom_kills(cgroup)
        finally:
            remove(cgroup)
            self.sweep()
        stderr = done.stderr.decode(errors="replace")
        oom = kills > 0 or (done.returncode != 0 and _NO_MEMORY.search(stderr) is not None)
        return Ended(done.stdout, stderr, done.returncode, seconds, oom)

    def sweep(self) -> None:
        """Remove the processor cgroups of functions that have ended."""
        if self.quota_folder is not None:
            quota.sweep(self.quota_folder)

    def throttled(self, command: Sequence[str], share: float | None) -> list[str]:
        """An interpreter and its program, which has this share of a processor once it has started."""
        if share is None or self.quota_folder is None:
            return [*command]
        interpreter, *program = command
        return [interpreter, "-I", quota.__file__, str(self.quota_folder), str(share), *program]

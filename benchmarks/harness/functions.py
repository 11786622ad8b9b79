"""Run each function invocation as a process under kernel-enforced limits.

Memory is capped by the local platform's own wrapper and cgroups, so baselines and GradsSharding are killed
at the same point. ``quota.py`` applies the CPU quota.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from typing import TYPE_CHECKING, NamedTuple, Self

from harness import quota

from gradsharding._coordinator.platforms.local import capped
from gradsharding._coordinator.platforms.local.cgroups import CgroupOwner, owners, remove

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

MIB = 1 << 20
MB_PER_PROCESSOR = 1769
"""The memory at which a Lambda function gets a full core."""


INHERITED_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "GRADSHARDING_KERNELS")

_PROBE_CAP = 32 * MIB
_OOM_PROBE = (sys.executable, "-I", "-S", "-c", f"b'x' * {3 * _PROBE_CAP}")
_NO_MEMORY = re.compile(r"MemoryError|[Cc]annot allocate memory|bad_alloc")


class Size(NamedTuple):
    """A function's memory and its share of a core. None means no CPU limit."""

    memory_mib: int
    share: float | None = None

    @classmethod
    def of_lambda(cls, memory_mib: int) -> Size:
        """Return the size with the CPU share that Lambda allocates for this memory."""
        return cls(memory_mib, memory_mib / MB_PER_PROCESSOR)


class ProcessResult(NamedTuple):
    """A finished invocation. ``oom`` is true if it was killed for its memory or an allocation failed."""

    stdout: bytes
    stderr: str
    status: int
    seconds: float
    oom: bool


class FunctionError(RuntimeError):
    """A function failed for a reason other than memory."""


class Functions:
    """Start capped processes. Use as a context manager, which removes the cgroups on exit."""

    def __init__(self) -> None:
        self.quota_folder = quota.folder()
        self._owner: CgroupOwner | None = None

    def __enter__(self) -> Self:
        for owner in owners():
            self._owner = owner
            try:
                owner.sweep()
                if self.run(_OOM_PROBE, b"", Size(_PROBE_CAP // MIB)).oom:
                    return self
            except OSError:
                pass
            owner.close()
        raise SystemExit("This benchmark needs permission to create memory cgroups.")

    def __exit__(self, *_: object) -> None:
        if self._owner is not None:
            self._owner.close()

    @property
    def enforced(self) -> str:
        """Describe the enforced limits for the result file."""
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
    ) -> ProcessResult:
        """Run one function to completion. The kernel kills it if the calling thread ends."""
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
                    **{
                        name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ
                    },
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
        return ProcessResult(done.stdout, stderr, done.returncode, seconds, oom)

    def sweep(self) -> None:
        """Remove the CPU cgroups of finished functions."""
        if self.quota_folder is not None:
            quota.sweep(self.quota_folder)

    def throttled(self, command: Sequence[str], share: float | None) -> list[str]:
        """Wrap a Python command so that it is limited to ``share`` of a core after its imports."""
        if share is None or self.quota_folder is None:
            return [*command]
        interpreter, *program = command
        return [interpreter, "-I", quota.__file__, str(self.quota_folder), str(share), *program]

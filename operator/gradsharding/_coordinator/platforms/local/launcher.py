"""Start subprocesses under a memory cap that the kernel enforces."""

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from gradsharding._coordinator.platforms.base import FunctionFailed, InvocationError, Throttled
from gradsharding._coordinator.platforms.local import capped
from gradsharding._coordinator.platforms.local.cgroups import CgroupOwner, owners, remove
from gradsharding._coordinator.platforms.local.process import (
    FinishedProcess,
    Process,
    ReadCallback,
    TimeLimit,
    ignore_progress,
)
from gradsharding.api.platforms import in_resources
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.declaration import FILE_VARIABLE
from gradsharding_reducer.network import store_folders

MIB = 1 << 20

PROBE_SECONDS = 30.0
PROBE_CAP = 32 * MIB
PROBE_OVER_CAP = (sys.executable, "-I", "-S", "-c", f"b'x' * {3 * PROBE_CAP}")
PROBE_HELD = 4 * MIB
PROBE_WITHIN_CAP = (
    *(sys.executable, "-I", "-S", "-c"),
    f"held = b'x' * {PROBE_HELD}; print(flush=True); input()",
)

PROXY_VARIABLES = ("HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY", "https_proxy", "http_proxy", "no_proxy")
"""These may contain a password, so they are passed in the environment, never in argv or a task."""

PASSED_ON = (
    *("PATH", "LD_LIBRARY_PATH", "SSL_CERT_FILE", "SSL_CERT_DIR", "GRADSHARDING_KERNELS"),
    *PROXY_VARIABLES,
)
"""The only variables that a reducer inherits. Store and cloud credentials are never among them."""


def _inherited() -> dict[str, str]:
    return {name: os.environ[name] for name in PASSED_ON if name in os.environ}


@dataclass(frozen=True, slots=True)
class Sandbox:
    """The settings that are fixed when a process starts."""

    limit_bytes: int
    origins: tuple[str, ...] = ()
    ca_pem: str | None = None
    inherited: Mapping[str, str] = field(default_factory=_inherited, repr=False)
    method_file: Path | None = None
    temporary_folder: Path | None = None


class Launcher:
    """Starts capped processes, which the kernel kills when the thread that started them ends.

    The cap is a cgroup if this process may create one, or else RLIMIT_DATA. ``caps`` restricts the
    kinds to try, and ``cgroup_owners`` lists the candidate locations for cgroups, best first.

    On macOS the kernel does neither: processes run uncapped, and a reducer watches its owner itself.
    """

    def __init__(
        self,
        caps: Sequence[str] | None = None,
        cgroup_owners: Callable[[], Sequence[CgroupOwner]] = owners,
    ) -> None:
        self.kind = ""
        """The kind of cap, once ``choose_cap`` has found one."""
        self._allowed = caps
        self._owners = cgroup_owners
        self._cgroups: CgroupOwner | None = None

    async def choose_cap(self) -> None:
        """Try each kind of cap on a process, and choose the first that the kernel enforces.

        Does nothing once a cap is chosen. Raises RoundFailed (``NoMemoryCap``).
        """
        if self.kind:
            return
        if sys.platform == "darwin":
            self.kind = capped.UNCAPPED_KIND
            return
        for cgroups in (*self._owners(), None):
            kind = cgroups.kind if cgroups else capped.RLIMIT_KIND
            if self._allowed is not None and kind not in self._allowed:
                continue
            self._cgroups = cgroups
            with contextlib.suppress(OSError, InvocationError):
                if cgroups:
                    cgroups.sweep()
                if await self._is_enforced():
                    self.kind = kind
                    return
            self.close()
        self._cgroups = None
        raise RoundFailed(
            Reason.NO_MEMORY_CAP,
            "cannot enforce a memory cap on local reducers, because neither a memory cgroup nor "
            "RLIMIT_DATA works on this machine: "
            f"run on Linux, or use spec.function.platform {' or '.join(in_resources())}",
        )

    async def _is_enforced(self) -> bool:
        if self._cgroups is None:
            return (await self.run(PROBE_OVER_CAP, Sandbox(PROBE_CAP))).out_of_memory
        # Exceeding a cgroup's limit would log an OOM kill, which alerts whoever monitors the host.
        process = self.start(PROBE_WITHIN_CAP, Sandbox(PROBE_CAP))
        async with process.supervised(TimeLimit.from_now(PROBE_SECONDS), stop_seconds=0.0):
            is_holding = await process.read_line() is not None
            is_enforced = is_holding and self._cgroups.is_enforcing(PROBE_HELD)
        process.end()
        return is_enforced

    def outer_limit(self) -> tuple[int, Path] | None:
        """Return the lowest memory limit shared with this process, in bytes, and its file."""
        limits = [limit for owner in self._owners() for limit in owner.outer_limits()]
        return min(limits, default=None)

    async def run(
        self,
        command: Sequence[str],
        sandbox: Sandbox,
        stdin: bytes = b"",
        seconds: float = PROBE_SECONDS,
        on_read: ReadCallback = ignore_progress,
        stop_seconds: float = 0.0,
    ) -> FinishedProcess:
        """Run a command to its end. Raises TimedOut, Throttled or FunctionFailed."""
        process = self.start(command, sandbox)
        async with process.supervised(TimeLimit.from_now(seconds), stop_seconds):
            process.send(stdin, on_read, is_last=True)
            await process.wait()
        return process.end()

    def start(self, command: Sequence[str], sandbox: Sandbox) -> Process:
        """Start a command. Raises Throttled or FunctionFailed."""
        cgroups = self._cgroups
        if cgroups is None:
            kind = self.kind or capped.RLIMIT_KIND  # none is chosen while RLIMIT_DATA is probed
            child = _spawn(command, sandbox, kind, str(sandbox.limit_bytes))
            return Process(child, lambda: (0, False))
        try:
            cgroup = cgroups.create(sandbox.limit_bytes)
        except OSError as error:
            raise FunctionFailed(f"cannot create a memory cgroup: {error.strerror}") from None

        def on_exit() -> tuple[int, bool]:
            try:
                return cgroups.oom_kills(cgroup), cgroups.reached_limit(cgroup)
            except FileNotFoundError:  # ``close`` removed the cgroup as soon as it was empty
                return 0, False
            finally:
                remove(cgroup)

        try:
            return Process(_spawn(command, sandbox, cgroups.kind, str(cgroup)), on_exit)
        except BaseException:
            remove(cgroup)
            raise

    def close(self) -> None:
        """Remove the cgroups of this launcher. It can still start processes afterwards."""
        if self._cgroups is not None:
            self._cgroups.close()


def _anonymous_file() -> IO[bytes]:
    """Create a file without a name, in memory if possible. conda's Python lacks that call."""
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("gradsharding-ca"), "wb")
    return tempfile.TemporaryFile()


def _spawn(
    command: Sequence[str], sandbox: Sandbox, kind: str, limit: str
) -> subprocess.Popen[bytes]:
    wrapper = (sys.executable, "-I", "-S", capped.__file__, str(os.getpid()), kind, limit)
    environment = {
        **sandbox.inherited,
        **store_folders.variables(),
        "LANG": "C.UTF-8",
        "OPENBLAS_NUM_THREADS": "1",
        "GRADSHARDING_ALLOWED_ORIGINS": " ".join(sandbox.origins),
    }
    if sandbox.method_file is not None:
        environment[FILE_VARIABLE] = str(sandbox.method_file)
    if sandbox.temporary_folder is not None:
        environment["TMPDIR"] = str(sandbox.temporary_folder)
    try:
        with contextlib.ExitStack() as files:
            descriptors = []
            if sys.platform == "darwin" and sandbox.ca_pem is not None:
                # macOS has no /proc, but neither has it Linux's limit of 128 KiB per variable.
                environment["GRADSHARDING_CA_PEM"] = sandbox.ca_pem
            elif sandbox.ca_pem is not None:  # an anonymous file that the process inherits
                file = files.enter_context(_anonymous_file())
                file.write(sandbox.ca_pem.encode())
                file.flush()
                descriptors.append(file.fileno())
                environment["GRADSHARDING_CA_FILE"] = f"/proc/self/fd/{file.fileno()}"
            return subprocess.Popen(  # noqa: S603 - the command is the platform's own
                [*wrapper, *command],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=environment,
                pass_fds=descriptors,
                # Ctrl-C must reach only this process, which then stops the reducers cleanly.
                start_new_session=True,
            )
    except BlockingIOError as error:
        raise Throttled(f"not enough resources for another process: {error.strerror}") from None
    except OSError as error:
        raise FunctionFailed(f"cannot start {sys.executable}: {error.strerror}") from None

"""The local platform: reducers as subprocesses, with their memory capped by the kernel."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from gradsharding._coordinator.planning.sizing.memory import INTERPRETER
from gradsharding._coordinator.platforms.base import (
    DiskFailed,
    FunctionFailed,
    FunctionSpec,
    InvocationError,
    OutOfMemory,
    TimedOut,
    WaitReason,
)
from gradsharding._coordinator.platforms.disk_advice import or_more_memory
from gradsharding._coordinator.platforms.local import disk
from gradsharding._coordinator.platforms.local.capped import RLIMIT_KIND, UNCAPPED_KIND
from gradsharding._coordinator.platforms.local.cgroups import CgroupOwner, owners
from gradsharding._coordinator.platforms.local.disk_slots import DiskSlots
from gradsharding._coordinator.platforms.local.launcher import MIB, PROBE_SECONDS, Launcher, Sandbox
from gradsharding._coordinator.platforms.local.pool import ReducerPool
from gradsharding._coordinator.platforms.local.process import (
    FinishedProcess,
    ReadCallback,
    TimeLimit,
    failure_message,
    ignore_progress,
)
from gradsharding._coordinator.platforms.reducer_errors import failure_type, reported_failure
from gradsharding._shared.parallel import usable_cores
from gradsharding.api.platforms import LOCAL
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.printing import logged_lines
from gradsharding_reducer.network.addresses import is_loopback
from gradsharding_reducer.task import ContractError, ReduceResult, ReduceTask, Runtime

MEASURE = f"""
import re
import gradsharding_reducer.reduce
with open("/proc/self/status") as file:
    sizes = dict(re.findall(r"^(\\w+):\\s+(\\d+) kB$", file.read(), re.MULTILINE))
planned = min(int(sizes["VmRSS"]), {INTERPRETER // 1024})
private = int(sizes.get("RssAnon", 0))
print((int(sizes["VmData"]) - max(planned, private)) * 1024)
"""
"""Prints the bytes that an idle reducer reserves but never touches.

Its resident size includes its libraries' shared pages, which vary with Python's build and the page
cache. Counting more of them than the planner does would take memory from the planned buffers.
"""
PROBE_REDUCER = (sys.executable, "-I", "-c", MEASURE)

_BLAS_BUFFER_BYTES = 32 * MIB
"""OpenBLAS reserves a second buffer at its first call, which only a custom method makes."""

_FEWER = "lower spec.function.maxConcurrency"
_FREE_MEMORY = f"free some memory, or {_FEWER}"


class LocalPlatform:
    """Runs reducers as subprocesses. Use from one event loop, in a thread that outlives them.

    A reducer that has returned a result is reused. The memory cap is a cgroup if this process may
    create one, or else RLIMIT_DATA. No process is left behind, however an invocation ends: the
    kernel kills a reducer whose owner dies. On macOS there is no cap, and such a reducer exits by
    itself.

    Args:
        command: A command to start for each invocation instead of reusing reducers. It reads a
            task from stdin and writes its result to stdout.
        caps: The kinds of memory cap to try. None tries all. Ignored if ``pool`` is given.
        on_progress: Called in the event loop with (shard, bytes read so far).
        probe: A command that must start under the cap and prints the bytes that a reducer
            reserves but never touches. It runs only with ``command`` or RLIMIT_DATA.
        stop_seconds: The time between SIGTERM and SIGKILL for a cancelled invocation.
        cgroup_owners: Lists the candidate locations for cgroups, best first.
        pool: Keeps the reducers for later rounds, and is closed by the caller. By default,
            ``release`` ends them.
        temporary_folders: Lists the candidate folders for temporary files, best first.
    """

    name = LOCAL.label
    capabilities = LOCAL.capabilities
    stops_on_cancel = True
    trouble: WaitReason | None = None
    method_file: Path | None = None
    """The only file from which the reducers may load a user's function."""
    on_printed: Callable[[str], object] | None = None
    """Receives the lines that one call of that function has printed."""

    def __init__(
        self,
        command: Sequence[str] | None = None,
        caps: Sequence[str] | None = None,
        on_progress: Callable[[int, int], object] | None = None,
        *,
        probe: Sequence[str] = PROBE_REDUCER,
        stop_seconds: float = 2.0,
        cgroup_owners: Callable[[], Sequence[CgroupOwner]] = owners,
        pool: ReducerPool | None = None,
        temporary_folders: Callable[[], Sequence[Path]] = disk.candidate_folders,
    ) -> None:
        self.command = command
        self._on_progress = on_progress
        self._probe = tuple(probe)
        self._stop_seconds = stop_seconds
        self._temporary_folders = temporary_folders
        self._owns_pool = pool is None
        self._pool = pool or ReducerPool(Launcher(caps, cgroup_owners))
        self._launcher = self._pool.launcher
        self._prepared: tuple[FunctionSpec, Sandbox] | None = None
        self._early: asyncio.Task[None] | None = None
        self._is_released = False
        self._has_printed = False
        self._cores = usable_cores()
        # Starting a reducer is CPU-bound. While invocations wait here, other reducers become idle,
        # so many short shards need only a few processes.
        self._starts = asyncio.Semaphore(self._cores)
        # One more than the cores, since a reducer sometimes waits for the store.
        self._running = asyncio.Semaphore(self._cores + 1)
        self._disk = DiskSlots()

    def start_early(self, function: FunctionSpec) -> None:
        """Start reducers in the background. Failures are left for ``prepare`` to report."""

        async def start() -> None:
            with contextlib.suppress(RoundFailed, InvocationError):
                await self._start(function)

        if self._early is None:
            self._early = asyncio.create_task(start())

    async def check_usable(self, function: FunctionSpec) -> None:
        """Check that there is a folder for the temporary files, if the functions need any."""
        self._choose_folder(function)

    async def prepare(self, function: FunctionSpec) -> None:
        """Detect which cap the kernel enforces (once), and check that a reducer starts under it.

        Raises RoundFailed: ``NoMemoryCap``, ``ReducerUnusable`` or ``DiskUnusable``.
        """
        if self._early is not None:
            await asyncio.wait([self._early])
        self._is_released = False
        try:
            sandbox = await self._start(function)
            if self.command is None:
                worker = await self._pool.take(sandbox, TimeLimit.from_now(PROBE_SECONDS))
                if not worker.is_ready:
                    raise self._unusable(function, worker.process.end())
                self._pool.put(worker)
        except InvocationError as error:
            raise RoundFailed(
                Reason.REDUCER_UNUSABLE, f"cannot start a local reducer: {error.detail}"
            ) from None
        self._prepared = function, sandbox

    @contextlib.asynccontextmanager
    async def turn(self, round_: str) -> AsyncIterator[None]:  # noqa: ARG002 (protocol)
        """Admit the invocation once its temporary files fit on the disk.

        If the store is on this machine, the round is also limited by the cores. More reducers would
        only start more processes and touch more memory, whose first use costs more CPU time than
        the fold.
        """
        origins = self._prepared[0].origins if self._prepared else ()
        is_nearby = origins and all(
            is_loopback(urlsplit(origin).hostname or "") for origin in origins
        )
        async with contextlib.AsyncExitStack() as stack:
            if is_nearby:
                await stack.enter_async_context(self._running)
            if files := self._files():
                await stack.enter_async_context(self._disk.reserve(*files))
            yield

    def has_spare_capacity(self, seconds: float) -> bool:  # noqa: ARG002 (protocol)
        """Return whether a reducer can start at once. It takes the memory of a finished shard."""
        if self._running.locked() or self._starts.locked():
            return False
        files = self._files()
        return files is None or self._disk.has_room(*files)

    def _files(self) -> tuple[Path, int] | None:
        """Return the folder and the size of an invocation's temporary files, if it has any."""
        if self._prepared is None:
            return None
        function, sandbox = self._prepared
        if not function.disk_mib or sandbox.temporary_folder is None:
            return None
        return sandbox.temporary_folder, function.disk_mib * MIB

    async def invoke(self, task: ReduceTask, attempt: int) -> ReduceResult:  # noqa: ARG002 (protocol)
        """Run one task in a subprocess. Cancelling terminates it, after a grace period."""
        try:
            return await self._invoke(task)
        except (OutOfMemory, TimedOut, FunctionFailed) as error:
            error.memory_cap = self._launcher.kind
            raise

    async def _invoke(self, task: ReduceTask) -> ReduceResult:
        assert self._prepared is not None, "prepare() must be called first"
        function, sandbox = self._prepared
        seconds = function.timeout_seconds
        kind = self._launcher.kind
        on_read = partial(self._on_progress, task.shard) if self._on_progress else ignore_progress
        if self.command is None:
            ended = await self._run_warm(task.to_json(), sandbox, seconds, on_read)
        else:
            command = (*self.command, "--progress") if self._on_progress else self.command
            ended = await self._launcher.run(
                command, sandbox, task.to_json(), seconds, on_read, self._stop_seconds
            )
        self._relay_printed(ended.stderr)
        request = f"pid {ended.pid}"
        if ended.killed_below_cap:
            detail, remedy = self._explain_kill(function)
            raise OutOfMemory(detail, request, remedy=remedy)
        if ended.out_of_memory and kind == UNCAPPED_KIND:
            raise OutOfMemory("failed to allocate memory", request, remedy=_FREE_MEMORY)
        if ended.out_of_memory:
            cap = f"{function.memory_mib} MiB ({kind})"
            raise OutOfMemory(f"killed or failed to allocate memory under a cap of {cap}", request)
        if ended.status != 0:
            raise _failure(ended, function, request)
        try:
            result = ReduceResult.from_json(ended.stdout)
        except ContractError as error:
            raise FunctionFailed(f"invalid response from the reducer: {error}", request) from None
        return replace(result, runtime=Runtime(self.name, request, kind))

    def _relay_printed(self, stderr: str) -> None:
        """Each shard's reducer logs one call, and the first of those stands for the round."""
        if self.on_printed is None or self._has_printed:
            return
        for line in logged_lines(stderr):
            self._has_printed = True
            self.on_printed(line)

    async def release(self) -> None:
        """End the reducers and remove their cgroups, unless they belong to the caller's pool."""
        early = self._early
        self._early = None
        self._is_released = True
        try:
            if early is not None:
                early.cancel()
                await asyncio.wait([early])
        finally:
            if self._owns_pool:
                self._pool.close()

    async def _start(self, function: FunctionSpec) -> Sandbox:
        """Choose the cap and start the first reducers, without waiting for their imports."""
        await self._launcher.choose_cap()
        sandbox = Sandbox(
            function.memory_mib * MIB,
            function.origins,
            function.ca_pem,
            method_file=self.method_file,
            temporary_folder=self._choose_folder(function),
        )
        if self._launcher.kind == RLIMIT_KIND:
            # RLIMIT_DATA counts memory that is reserved but never touched (32 MiB for OpenBLAS
            # alone), and excludes mapped files. The limit is raised by the difference, so that
            # the cap applies to resident memory.
            untouched = await self._measure_start(function, sandbox)
            if function.custom is not None:
                untouched += _BLAS_BUFFER_BYTES
            sandbox = replace(sandbox, limit_bytes=sandbox.limit_bytes + untouched)
        elif self.command is not None and self._launcher.kind != UNCAPPED_KIND:
            await self._measure_start(function, sandbox)
        if self.command is None:
            self._pool.fill(sandbox, min(function.at_once, self._cores))
        return sandbox

    def _choose_folder(self, function: FunctionSpec) -> Path | None:
        """Give every reducer a folder, so that one started before the plan is known can be used."""
        folders = self._temporary_folders()
        folder = disk.first_on_disk(folders)
        if folder is None and function.disk_mib:
            raise disk.no_folder_error(folders, function)
        return folder

    async def _measure_start(self, function: FunctionSpec, sandbox: Sandbox) -> int:
        """Check that a reducer starts under the cap, and return its untouched reservations."""
        known = self._pool.untouched
        if sandbox.limit_bytes not in known:
            ended = await self._launcher.run(self._probe, sandbox)
            if ended.status != 0:
                raise self._unusable(function, ended)
            known[sandbox.limit_bytes] = max(0, int(ended.stdout))
        return known[sandbox.limit_bytes]

    def _explain_kill(self, function: FunctionSpec) -> tuple[str, str]:
        """Return the likely cause of a kill that was not due to the cap, and the remedy."""
        killed = "killed"
        if self._launcher.kind != UNCAPPED_KIND:
            killed += f" below its cap of {function.memory_mib} MiB ({self._launcher.kind})"
        if (outer := self._launcher.outer_limit()) is None:
            return f"{killed}, probably because the machine ran out of memory", _FREE_MEMORY
        limit_bytes, file = outer
        limit = f"{limit_bytes // MIB} MiB ({file})"
        return (
            f"{killed}, probably because this process and its reducers share a limit of {limit}",
            f"raise the memory limit of the container or service, or {_FEWER}",
        )

    def _unusable(self, function: FunctionSpec, ended: FinishedProcess) -> RoundFailed:
        if ended.killed_below_cap:
            detail, remedy = self._explain_kill(function)
            return RoundFailed(
                Reason.REDUCER_UNUSABLE, f"while starting, a reducer was {detail}: {remedy}"
            )
        failed = f"{sys.executable} -m gradsharding_reducer failed to start"
        if self._launcher.kind != UNCAPPED_KIND:
            failed += f" with a memory cap of {function.memory_mib} MiB ({self._launcher.kind})"
        return RoundFailed(Reason.REDUCER_UNUSABLE, f"{failed}: {failure_message(ended)}")

    async def _run_warm(
        self, task: bytes, sandbox: Sandbox, seconds: float, on_read: ReadCallback
    ) -> FinishedProcess:
        """Run a task on a reducer of the pool. A result is reported like a successful exit."""
        while True:
            async with self._starts:
                startup = TimeLimit.from_now(max(seconds, PROBE_SECONDS))
                worker = await self._pool.take(sandbox, startup)
            process = worker.process
            if not worker.is_ready:
                return process.end()
            # The task's budget starts only here, so its time limit must too.
            async with process.supervised(TimeLimit.from_now(seconds), self._stop_seconds):
                process.send(b"%d\n%b" % (len(task), task), on_read, is_last=False)
                is_accepted = await process.read_line() is not None
                result = await process.read_line()
            if result is not None:
                self._pool.put(worker)
                if self._is_released and self._owns_pool:
                    self._pool.close()
                return FinishedProcess(process.pid, 0, result, process.stderr)
            ended = process.end()
            if is_accepted or not worker.was_idle:
                return ended


def _failure(ended: FinishedProcess, function: FunctionSpec, request: str) -> FunctionFailed:
    """Build the error for a reducer that has exited without a result."""
    last_line = ended.stderr.strip().rpartition("\n")[2]
    detail = failure_message(ended)
    if failure_type(last_line) is DiskFailed:
        detail += f": {or_more_memory(disk.FULL_DISK_REMEDY, function)}"
    return reported_failure(last_line, detail, request)

"""Run one round of each baseline under a memory cap."""

from __future__ import annotations

import shutil
import sys
import tempfile
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from baselines import lifl, tree
from baselines.levels import Call, Source
from harness.backend import CallCost, RoundResult, run_concurrently
from harness.functions import FunctionError
from harness.specs import TIMEOUT_SECONDS, fedavg_task, header_key
from harness.updates import NPY_DESCR, NPY_HEADER, URL_LIFETIME, npy_header

from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.planning.sizing.request import SizingRequest
from gradsharding._coordinator.planning.sizing.sizes import choose
from gradsharding.errors import RoundFailed
from gradsharding_reducer.task import (
    Extent,
    Outcome,
    ReduceTask,
    Run,
    SourceObject,
)
from gradsharding_reducer.task import Source as TaskSource

if TYPE_CHECKING:
    from collections.abc import Callable

    from baselines.levels import Levels
    from harness.backend import Backend, LocalBackend
    from harness.updates import Workload

    from gradsharding.api.platforms import Declaration

MIB = 1 << 20
FULL_READING = (8 * MIB, 4)
"""The range size and prefetch depth of the ``full`` variant: the reducer's defaults."""

_TREES = {"tree": tree.levels, "lifl": lifl.levels}


@dataclass(frozen=True)
class Paper:
    """The paper's baseline: M functions over pre-split objects, whose outputs the clients join."""

    shards: int

    @property
    def name(self) -> str:
        """Return the name used in result files."""
        return f"paper M={self.shards}"

    def run(self, backend: Backend, work: Workload, memory_mib: int) -> RoundResult:
        """Run one round."""
        outputs = [f"out/{next(backend.numbers)}.npy" for _ in range(self.shards)]
        calls = [
            partial(
                backend.program,
                "paper.py",
                {"keys": keys, "weights": work.weights, "output_key": output},
                memory_mib,
            )
            for keys, output in zip(work.shard_keys(self.shards), outputs, strict=True)
        ]
        oom, costs = run_concurrently(calls)
        return RoundResult(oom, tuple(costs), tuple(outputs))


@dataclass(frozen=True)
class Tree:
    """λ-FL (``tree``) or LIFL (``lifl``) in the variant ``published``, ``full`` or ``streamed``."""

    kind: str
    variant: str

    @property
    def name(self) -> str:
        """Return the name used in result files."""
        return f"{self.kind} {self.variant}"

    def levels(self, work: Workload, folder: str) -> Levels:
        """Return the invocations of a round, by level."""
        pairs = zip(work.whole_keys(), work.weights, strict=True)
        return _TREES[self.kind]([Source(*pair) for pair in pairs], folder)

    def run(self, backend: Backend, work: Workload, memory_mib: int) -> RoundResult:
        """Run one round."""
        invoke = self._published if self.variant == "published" else self._with_reducer
        levels = self.levels(work, f"out/{next(backend.numbers)}")
        return _level_by_level(levels, partial(invoke, backend, work, memory_mib))

    def _published(
        self, backend: Backend, _work: Workload, memory_mib: int, level: int, call: Call
    ) -> tuple[bool, CallCost]:
        return backend.program("paper.py", _job(call), memory_mib, level)

    def _with_reducer(
        self, backend: Backend, work: Workload, memory_mib: int, level: int, call: Call
    ) -> tuple[bool, CallCost]:
        try:
            sizing = self.sizing(work, memory_mib, len(call.sources), backend.platform)
        except RoundFailed:  # The planner rejects this memory size, so nothing runs.
            return True, CallCost(level, 0.0, 0)
        control = backend.bucket()
        upload = control.create_upload(call.output)
        oom, cost, result = backend.reduce(
            lambda endpoint: _task(backend, work, call, sizing, upload, endpoint), memory_mib, level
        )
        if oom:
            control.abort_upload(call.output, upload)
            return True, cost
        assert result is not None
        if result.outcome is not Outcome.DONE:
            raise FunctionError(f"{self.name} returned {result.outcome}: {result.refusal}")
        etags = {part.number: part.etag for part in result.parts if part.etag}
        control.complete_upload(call.output, upload, etags)
        return False, cost

    def sizing(
        self, work: Workload, memory_mib: int, sources: int, platform: Declaration
    ) -> Sizing:
        """Return the reducer's part and range sizes. Raises RoundFailed if memory is too small."""
        if self.variant == "full":
            is_streamed = platform.capabilities.requests_cost
            return Sizing(work.layout.size + NPY_HEADER, *FULL_READING, is_streamed)
        return choose(
            SizingRequest(
                memory_mib=memory_mib,
                size=work.layout.size,
                header_bytes=NPY_HEADER,
                shards=1,
                sources=sources,
                timeout_seconds=TIMEOUT_SECONDS,
                platform=platform.capabilities,
            )
        )


@dataclass(frozen=True)
class SharedLifl:
    """LIFL with all functions on one node, passing sums through shared memory."""

    name: str = "lifl shared"

    def run(self, backend: LocalBackend, work: Workload, memory_mib: int) -> RoundResult:
        """Run one round."""
        folder = tempfile.mkdtemp(prefix="gradsharding-bench-", dir="/dev/shm")
        output = f"out/{next(backend.numbers)}.npy"
        pairs = zip(work.whole_keys(), work.weights, strict=True)
        levels = lifl.levels([Source(*pair) for pair in pairs], "node")

        def local(key: str) -> str:
            inner = key.startswith("node/")
            return f"shared:{key.removeprefix('node/')}" if inner else key

        def invoke(level: int, call: Call) -> tuple[bool, CallCost]:
            last = level == len(levels) - 1
            job = {
                **_job(call),
                "keys": [local(source.key) for source in call.sources],
                "output_key": output if last else local(call.output),
                "shared_folder": folder,
                "total_weight": sum(work.weights),
            }
            return backend.program("shared.py", job, memory_mib, level)

        try:
            return _level_by_level(levels, invoke)._replace(outputs=(output,))
        finally:
            shutil.rmtree(folder)


@dataclass(frozen=True)
class Server:
    """One process that reads all updates: the parameter server, Flower or NVFlare."""

    name: str

    def run(self, backend: LocalBackend, work: Workload, memory_mib: int) -> RoundResult:
        """Run one round."""
        keys = work.whole_keys() if self.name == "server" else work.update_keys()
        output = f"out/{next(backend.numbers)}.npy"
        job = {
            "keys": keys,
            "weights": work.weights,
            "output_key": output,
            "dtype": work.layout.dtype,
        }
        program = "server.py" if self.name == "server" else f"{self.name}_server.py"
        python = backend.pythons.get(self.name.partition("_")[0], sys.executable)
        oom, cost = backend.program(program, job, memory_mib, python=python)
        return RoundResult(oom, (cost,), (output,), cost.process_seconds)


def _level_by_level(
    levels: Levels, invoke: Callable[[int, Call], tuple[bool, CallCost]]
) -> RoundResult:
    costs: list[CallCost] = []
    for number, level in enumerate(levels):
        oom, of_level = run_concurrently([partial(invoke, number, call) for call in level])
        costs += of_level
        if oom:
            return RoundResult(True, tuple(costs), ())
    return RoundResult(False, tuple(costs), (levels[-1][0].output,))


def _job(call: Call) -> dict[str, object]:
    return {
        "keys": [source.key for source in call.sources],
        "weights": [source.weight for source in call.sources],
        "output_key": call.output,
    }


def _task(
    backend: Backend, work: Workload, call: Call, sizing: Sizing, upload: str, endpoint: str | None
) -> ReduceTask:
    """Return the reducer task for one node of a tree."""
    bucket, control, size = backend.bucket(endpoint), backend.bucket(), work.layout.size
    header = npy_header(work.layout.elements, NPY_DESCR[work.layout.dtype])
    control.put(header_key(call.output), header)
    sources = []
    for source in call.sources:
        info = control.stat(source.key)
        assert info is not None
        target = SourceObject(bucket.presign_get(source.key, None, URL_LIFETIME), info.etag)
        extent = Extent(0, size, 0, NPY_HEADER)
        sources.append(TaskSource("update", source.weight, (target,), (extent,)))
    run = Run(work.layout.dtype, 0, size)
    return fedavg_task(
        bucket, sources, run, sizing, output=call.output, upload=upload, header=header
    )

"""Run the functions of a sliced round in turns, and time those of its largest shard."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import TYPE_CHECKING

from baselines.ours import MeasuredPlatform

from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding.api.platforms import LAMBDA

if TYPE_CHECKING:
    from harness.backend import LocalBackend

    from gradsharding._coordinator.platforms.base import FunctionSpec
    from gradsharding._coordinator.platforms.local.pool import ReducerPool
    from gradsharding_reducer.task import ReduceResult, ReduceTask

JOIN_LEVEL = 1
SIGNING_SECONDS = 120


class SlicedPlatform(MeasuredPlatform):
    """Lets the round slice its parts as it does on Lambda. The joins are a second level.

    The other shards run without Lambda's limits, so that the whole model can still be checked.
    """

    capabilities = LAMBDA.capabilities

    def __init__(
        self, backend: LocalBackend, memory_mib: int, slices: int, pool: ReducerPool
    ) -> None:
        super().__init__(backend, memory_mib, 1, pool)
        self._unlimited = LocalPlatform(pool=pool)
        self._unsigned = slices
        self._all_signed = asyncio.Event()
        self._shard_bytes = Counter[int]()
        self.invocations = 0

    @property
    def scale(self) -> float:
        """Return the size of the model as a multiple of the timed shard's."""
        return self._shard_bytes.total() / max(self._shard_bytes.values())

    async def prepare(self, function: FunctionSpec) -> None:
        """Prepare the reducers of both kinds."""
        await super().prepare(function)
        started = time.monotonic()
        await self._unlimited.prepare(self._with_endpoints(function))
        self._probe_seconds += time.monotonic() - started

    async def invoke(self, task: ReduceTask, attempt: int) -> ReduceResult:
        """Start no slice before all are signed, or the queue would hide the coordinator's time."""
        self.invocations += 1
        is_slice = "/slices/" in task.record_url
        if is_slice:
            self._shard_bytes[task.shard] += task.parts[0].end - task.parts[0].start
            self._unsigned -= 1
        if self._unsigned <= 0:
            self._all_signed.set()
        # A round that has fewer slices than `plan` predicts must fail, and not hang.
        await asyncio.wait_for(self._all_signed.wait(), SIGNING_SECONDS)
        ((largest, _),) = self._shard_bytes.most_common(1)
        if task.shard != largest:
            return await self._untimed(task, attempt)
        result = await super().invoke(task, attempt)
        if not is_slice:
            self.costs[-1] = self.costs[-1]._replace(level=JOIN_LEVEL)
        return result

    async def _untimed(self, task: ReduceTask, attempt: int) -> ReduceResult:
        """Invoke in a turn of its own, whose time counts as queueing."""
        async with self._slots:
            started = time.monotonic()
            result = await self._unlimited.invoke(self._unlimited_task(task), attempt)
            self._timestamps += started, time.monotonic()
            return result

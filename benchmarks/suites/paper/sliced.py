"""Run every function of a sliced round in turns, and compose the time that they would take together."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from baselines.ours import MeasuredPlatform

from gradsharding.api.platforms import LAMBDA

if TYPE_CHECKING:
    from harness.backend import LocalBackend

    from gradsharding._coordinator.platforms.local.pool import ReducerPool
    from gradsharding_reducer.task import ReduceResult, ReduceTask

JOIN_LEVEL = 1
SIGNING_SECONDS = 120


class SlicedPlatform(MeasuredPlatform):
    """Lets the round slice its parts as it does on Lambda. The joins are a second level."""

    capabilities = LAMBDA.capabilities

    def __init__(
        self, backend: LocalBackend, memory_mib: int, slices: int, pool: ReducerPool
    ) -> None:
        super().__init__(backend, memory_mib, 1, pool)
        self._unsigned = slices
        self._all_signed = asyncio.Event()

    async def invoke(self, task: ReduceTask, attempt: int) -> ReduceResult:
        """Start no slice before all are signed, or the queue would hide the coordinator's time."""
        is_slice = "/slices/" in task.record_url
        self._unsigned -= is_slice
        if self._unsigned <= 0:
            self._all_signed.set()
        # A round that has fewer slices than `plan` predicts must fail, and not hang.
        await asyncio.wait_for(self._all_signed.wait(), SIGNING_SECONDS)
        result = await super().invoke(task, attempt)
        if not is_slice:
            self.costs[-1] = self.costs[-1]._replace(level=JOIN_LEVEL)
        return result

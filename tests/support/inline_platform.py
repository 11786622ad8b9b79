"""A platform that runs the real reducer in a thread, for rounds that take milliseconds.

Cancelling waits for the reducer to stop. On other platforms it may still write its record, which
a test for leftover objects could not distinguish from a bug.
"""

import asyncio
import dataclasses
import mmap
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext

from gradsharding._coordinator.platforms.base import FunctionSpec
from gradsharding.api.platforms import Capabilities
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.s3_client import RetryPolicy
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import ReduceResult, ReduceTask, Runtime

_RETRY_POLICY = RetryPolicy(first_delay=0.01)
"""With the default, a reducer pauses for over a second before it believes that an update is gone."""


class InlinePlatform:
    """``script(task, number)`` may raise an InvocationError, return a result, or return None to
    run the real reducer.
    """

    name = "inline"
    capabilities = Capabilities(
        range(1, 10_240), range(1, 900), startup_seconds=5.0, task_bytes=16 << 20
    )
    trouble = None

    def __init__(
        self,
        origin: str,
        script: Callable[[ReduceTask, int], ReduceResult | None] | None = None,
        cancellation: Cancellation | None = None,
    ) -> None:
        if not hasattr(mmap, "MAP_PRIVATE"):
            import pytest

            pytest.skip("the reducer does not run on Windows")
        self._allowed = AllowedOrigins((origin,))
        self._script = script
        self._cancellation = cancellation
        self.tasks: list[ReduceTask] = []

    async def prepare(self, function: FunctionSpec) -> None:
        """Nothing to prepare."""

    def turn(self, round_: str) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    async def invoke(self, task: ReduceTask, attempt: int) -> ReduceResult:
        self.tasks.append(task)
        number = len(self.tasks)
        result = self._script(task, number) if self._script else None
        if result is None:
            result = await self._reduce(task)
        return dataclasses.replace(result, runtime=Runtime("inline", f"call {number}", "none"))

    async def _reduce(self, task: ReduceTask) -> ReduceResult:
        cancellation = Cancellation()
        if self._cancellation is not None:
            self._cancellation.on_cancel(cancellation.cancel)
        call = asyncio.ensure_future(
            asyncio.to_thread(reduce, task, self._allowed, cancellation, _RETRY_POLICY)
        )
        try:
            return await asyncio.shield(call)
        except asyncio.CancelledError:
            cancellation.cancel()
            await asyncio.wait([call])
            raise

    async def release(self) -> None:
        """Nothing to release."""

"""Run an invocation against a duplicate that may start later, and take the first result."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from gradsharding._coordinator.platforms.base import FunctionFailed, InvocationError
from gradsharding._coordinator.rounds.report import RESPONDED
from gradsharding.errors import RoundFailed
from gradsharding_reducer.task import Outcome, ReduceResult

End = ReduceResult | Exception
Invocation = Callable[[], Coroutine[Any, Any, ReduceResult]]


class Superseded(InvocationError):
    """The shard's other invocation responded first. The name is stored as an attempt's outcome."""


@dataclass(slots=True)
class Entrant:
    """One of a shard's two invocations. It may wait before it starts, and never start."""

    started: float | None = None
    finished: float | None = None

    async def run(self, invoke: Invocation, clock: Callable[[], float]) -> ReduceResult:
        """Invoke, and note when."""
        self.started = clock()
        try:
            return await invoke()
        finally:
            self.finished = clock()


async def race(
    first: Invocation,
    second: Callable[[Entrant], Coroutine[Any, Any, ReduceResult]],
    clock: Callable[[], float],
    on_loss: Callable[[Entrant, End], None],
) -> ReduceResult:
    """Return the result that counts for the shard, once both invocations have stopped.

    ``second`` waits until it is due, and then runs its entrant. Only a result makes it win, so its
    failure never counts against the shard. If both started, ``on_loss`` receives the loser.
    """
    first_entrant = Entrant()
    second_entrant = Entrant()
    original = asyncio.create_task(first_entrant.run(first, clock))
    duplicate = asyncio.create_task(second(second_entrant))
    both = (original, duplicate)
    try:
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        if not original.done() and not _has_responded(duplicate):
            await asyncio.wait([original])
        if second_entrant.started is None:
            return original.result()
        if not _has_finished_shard(original):
            await asyncio.wait([duplicate])
        # Report the loser before it has stopped, since the round may be committed meanwhile.
        if _has_responded(duplicate) and not _has_finished_shard(original):
            on_loss(first_entrant, _end(original))
            return duplicate.result()
        on_loss(second_entrant, _end(duplicate))
        return original.result()
    finally:
        for task in both:
            task.cancel()
        await asyncio.gather(*both, return_exceptions=True)


def _end(task: asyncio.Task[ReduceResult]) -> End:
    if not task.done():
        return Superseded("the shard's other invocation responded first")
    error = task.exception()
    if error is None:
        return task.result()
    if isinstance(error, InvocationError | RoundFailed):
        return error
    # The text of an unknown error may contain a signed URL.
    return FunctionFailed(f"unexpected {type(error).__name__} in the platform")


def _has_responded(task: asyncio.Task[ReduceResult]) -> bool:
    end = _end(task)
    return isinstance(end, ReduceResult) and end.outcome in RESPONDED


def _has_finished_shard(task: asyncio.Task[ReduceResult]) -> bool:
    return _has_responded(task) and task.result().outcome is not Outcome.PARTIAL

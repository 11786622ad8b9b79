"""Run an invocation against a duplicate that may start later, and take the first result."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from gradsharding.platforms.base import InvocationError
from gradsharding.rounds.report import RESPONDED
from gradsharding_reducer.task import Outcome, ReduceResult

End = ReduceResult | Exception
Invocation = Callable[[], Coroutine[Any, Any, ReduceResult]]


class Superseded(InvocationError):
    """The shard's other invocation responded first. The name is stored as an attempt's outcome."""


async def race(
    first: Invocation,
    second: Invocation,
    second_has_started: Callable[[], bool],
    on_loss: Callable[[bool, End], None],
) -> ReduceResult:
    """Return the result that counts for the shard, once both invocations have stopped.

    ``second`` waits by itself until it is due. Only a result makes it win, so its failure never
    counts against the shard. If it has started, ``on_loss`` receives whether it is the loser, and
    how the loser ended.
    """
    original = asyncio.create_task(first())
    duplicate = asyncio.create_task(second())
    both = (original, duplicate)
    try:
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        if not original.done() and not _has_responded(duplicate):
            await asyncio.wait([original])
        elif second_has_started() and not _has_finished_shard(original):
            await asyncio.wait([duplicate])
        has_duplicate_won = _has_responded(duplicate) and not _has_finished_shard(original)
        winner, loser = (duplicate, original) if has_duplicate_won else both
        # Report before the loser has stopped, since the round may be committed meanwhile.
        if second_has_started():
            on_loss(loser is duplicate, _end(loser))
        return winner.result()
    finally:
        for task in both:
            task.cancel()
        await asyncio.gather(*both, return_exceptions=True)


def _end(task: asyncio.Task[ReduceResult]) -> End:
    if not task.done():
        return Superseded("the shard's other invocation responded first")
    error = task.exception()
    return error if isinstance(error, Exception) else task.result()


def _has_responded(task: asyncio.Task[ReduceResult]) -> bool:
    end = _end(task)
    return isinstance(end, ReduceResult) and end.outcome in RESPONDED


def _has_finished_shard(task: asyncio.Task[ReduceResult]) -> bool:
    return _has_responded(task) and task.result().outcome is not Outcome.PARTIAL

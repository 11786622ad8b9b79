"""The dispatcher's state for the shards of one plan. A new plan starts with a new object."""

import asyncio
from dataclasses import dataclass, field

from gradsharding._coordinator.execution.retries import ShardState
from gradsharding._coordinator.execution.stragglers import Pace
from gradsharding_reducer.task import ReduceResult


@dataclass(slots=True)
class PlanState:
    """The invocations of the plan with this ``digest``, by shard."""

    digest: str
    pace: Pace
    shards: dict[int, ShardState] = field(default_factory=dict)
    tasks: dict[int, asyncio.Task[None]] = field(default_factory=dict)
    results: dict[int, ReduceResult] = field(default_factory=dict)
    ended: dict[int, int] = field(default_factory=dict)
    """The round's count of ended invocations at the time when the shard's last one ended."""
    wanted: frozenset[int] = frozenset()
    """The shards that the last reconciliation requested. A suspended round requests none."""
    duplicated: set[int] = field(default_factory=set)

    def cancel_tasks(self) -> list[asyncio.Task[None]]:
        """Cancel every task, and return them."""
        tasks = list(self.tasks.values())
        for task in tasks:
            task.cancel()
        return tasks

"""Admit a round's invocations within its own limit and its platform's capacity."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from gradsharding._coordinator.execution.call import Call
from gradsharding._coordinator.platforms.base import Platform


class Withdrawn(Exception):
    """The round no longer asks for a shard, for example because it is suspended."""


class Admission:
    """The slots of one round. Use from one event loop."""

    def __init__(self, platform: Platform, limit: int) -> None:
        self._platform = platform
        self._slots = asyncio.Semaphore(limit)
        self._underway = Counter[int]()
        """The number of admitted invocations of each shard."""
        self.queueing = 0
        """The number of invocations that wait for a slot of the platform."""
        self.wanted = frozenset[int]()
        """The shards that the last reconciliation requested. A suspended round requests none."""

    @property
    def has_room(self) -> bool:
        """Whether the round is below its own limit."""
        return not self._slots.locked()

    @property
    def is_behind_others(self) -> bool:
        """Whether the round runs nothing, because other rounds hold the platform's slots."""
        return bool(self.queueing) and not self._underway.total()

    def is_underway(self, shard: int) -> bool:
        """Check whether an invocation of a shard, or of one of its slices, holds a slot."""
        return bool(self._underway[shard])

    @asynccontextmanager
    async def slot(self, call: Call) -> AsyncIterator[None]:
        """Hold a slot of the round and of the platform. Raises Withdrawn."""
        async with self._slots, AsyncExitStack() as stack:
            self.queueing += 1
            try:
                await stack.enter_async_context(self._platform.turn(call.plan.round))
            finally:
                self.queueing -= 1
            if call.shard not in self.wanted:
                raise Withdrawn
            self._underway[call.shard] += 1
            try:
                yield
            finally:
                self._underway[call.shard] -= 1

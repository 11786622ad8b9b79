"""Limit the concurrent invocations of a function across all rounds that share it."""

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class Slots:
    """A semaphore of ``limit`` slots that serves waiting rounds in order of arrival.

    A round's turn lasts for up to ``limit`` calls. With one call per turn, all rounds of a burst
    would finish at its end; with no bound, a huge round would starve the others.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.in_use = 0
        self._waiting: OrderedDict[str, deque[asyncio.Future[None]]] = OrderedDict()
        self._served = 0
        """Number of calls served in the turn of the first waiting round."""

    @property
    def has_spare(self) -> bool:
        """Whether a slot is free, and no call waits for one."""
        return self.in_use < self.limit and not self._waiting

    def resize(self, limit: int) -> None:
        """Change the number of slots. Calls that hold one keep it."""
        self.limit = limit
        self._serve()

    @asynccontextmanager
    async def take(self, round_: str) -> AsyncIterator[None]:
        """Hold a slot for a call of this round."""
        if self.has_spare:
            self.in_use += 1
        else:
            await self._wait(round_)
        try:
            yield
        finally:
            self.in_use -= 1
            self._serve()

    async def _wait(self, round_: str) -> None:
        turn = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(round_, deque()).append(turn)
        self._serve()
        try:
            await turn
        except asyncio.CancelledError:
            if turn.done() and not turn.cancelled():
                # The slot was granted just as we were cancelled: pass it on.
                self.in_use -= 1
                self._serve()
            raise

    def _serve(self) -> None:
        while self.in_use < self.limit and self._waiting:
            round_, queue = next(iter(self._waiting.items()))
            turn = queue.popleft()
            self._served += 1
            if not queue:
                del self._waiting[round_]
                self._served = 0
            elif self._served >= self.limit:
                self._waiting.move_to_end(round_)
                self._served = 0
            if not turn.done():
                self.in_use += 1
                turn.set_result(None)

"""Run a series' store operations without waiting for a silent store to time out."""

import asyncio
from collections.abc import Callable
from typing import Any

from gradsharding._shared.store.wire.outages import current_outage
from gradsharding._shared.threads import in_thread
from gradsharding.errors import StoreUnreachable


class StoreCalls:
    """Runs one call at a time, and checks the store at ``origin`` every ``interval`` seconds."""

    def __init__(self, origin: str, interval: float) -> None:
        self._origin = origin
        self._interval = interval
        self._last: asyncio.Future[Any] | None = None

    async def run[T](self, call: Callable[[], T]) -> T:
        """Run ``call`` in a thread. Raises StoreUnreachable once the store is known to be down.

        The thread then continues. The next call waits for it, so that threads do not pile up.
        """
        if self._last is not None:
            await self._wait_for(self._last)
        future = in_thread(call)
        # Without this, asyncio would log the error of a call that nobody waits for any more.
        future.add_done_callback(asyncio.Future.exception)
        self._last = future
        await self._wait_for(future)
        return future.result()

    @property
    def is_busy(self) -> bool:
        """Whether a call is still waiting for the store."""
        return self._last is not None and not self._last.done()

    async def _wait_for(self, future: asyncio.Future[Any]) -> None:
        while not future.done():
            await asyncio.wait([future], timeout=self._interval)
            if not future.done() and (message := current_outage(self._origin)):
                raise StoreUnreachable(message)

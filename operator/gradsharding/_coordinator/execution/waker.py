"""Start a round's functions shortly before it closes, so that their cold start delays no site.

Nothing keeps woken functions running. Behind a straggler the platform stops them again, and the
round wakes them once more before its deadline.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.platforms.base import FunctionSpec, Wakes
from gradsharding._coordinator.rounds.forecast import Forecast, Sign

log = logging.getLogger(__name__)

LEAD_SECONDS = 10.0
"""Functions are woken this long before a deadline, which is longer than a normal cold start."""

MAX_WAKES = 4
"""Per round. A plain round needs two, unless its deadline moves."""


class Waker:
    """Act on one round's forecasts in the background. ``function`` takes a predicted plan."""

    def __init__(
        self,
        platform: Wakes,
        function: Callable[[Plan], FunctionSpec],
        clock: Callable[[], float],
    ) -> None:
        self._platform = platform
        self._function = function
        self._clock = clock
        self._forecast: Forecast | None = None
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._occasions: set[Sign | float] = set()
        """The signs and deadlines for which the functions have been woken."""
        self._created: set[bool] = set()
        """The values of ``has_update`` for which the function has been created."""
        self._predicted: dict[tuple[bool, int], FunctionSpec] = {}

    def follow(self, forecast: Forecast | None) -> None:
        """Replace the forecast. None starts nothing new, but lets a wake in progress finish."""
        self._forecast = forecast
        self._changed.set()
        if forecast is not None and self._task is None:
            self._task = asyncio.create_task(self._run())

    def stop(self) -> None:
        """Cancel any request in progress, which Knative would count beside the invocations."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _run(self) -> None:
        while len(self._occasions) < MAX_WAKES:
            self._changed.clear()
            delay = None if self._forecast is None else await self._act(self._forecast)
            with suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._changed.wait()

    async def _act(self, forecast: Forecast) -> float | None:
        """Do one thing that is due. Return the seconds until the next, or None if there is none."""
        if forecast.sign is not None and forecast.sign not in self._occasions:
            self._occasions.add(forecast.sign)
            await self._attempt(self._platform.wake, forecast, forecast.expected)
            return 0.0
        delay = None
        if forecast.closes_at is not None and forecast.closes_at not in self._occasions:
            delay = forecast.closes_at - LEAD_SECONDS - self._clock()
            if delay <= 0:
                self._occasions.add(forecast.closes_at)
                await self._attempt(self._platform.wake, forecast, forecast.present)
                return 0.0
        if not self._occasions and forecast.inputs.has_update not in self._created:
            self._created.add(forecast.inputs.has_update)
            await self._attempt(self._platform.create_idle, forecast, forecast.expected)
            return 0.0
        return delay

    async def _attempt(
        self, action: Callable[[FunctionSpec], Awaitable[None]], forecast: Forecast, updates: int
    ) -> None:
        try:
            await action(await self._predict_function(forecast, updates))
        except Exception as error:  # noqa: BLE001 - the round meets any real problem again
            log.info("cannot prepare a function ahead of its round: %s", type(error).__name__)

    async def _predict_function(self, forecast: Forecast, updates: int) -> FunctionSpec:
        """Reuse an earlier result: planning for thousands of updates would delay the real plan."""
        key = (forecast.inputs.has_update, updates)
        if key not in self._predicted:
            plan = await asyncio.to_thread(forecast.inputs.plan, updates)
            self._predicted[key] = self._function(plan)
        return self._predicted[key]

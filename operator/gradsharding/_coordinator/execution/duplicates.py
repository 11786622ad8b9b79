"""Race a shard's slow invocation against a duplicate, once per plan."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from gradsharding._coordinator.execution.admission import Admission
from gradsharding._coordinator.execution.call import AttemptLog, Call
from gradsharding._coordinator.execution.race import End, Entrant, Invocation, race
from gradsharding._coordinator.execution.retries import Limits
from gradsharding._coordinator.platforms.base import Platform, ReportsCapacity
from gradsharding_reducer.task import ReduceResult


class Duplicates:
    """The duplicates of one round. ``clock`` gives Unix times, as for the dispatcher."""

    def __init__(
        self,
        platform: Platform,
        limits: Limits,
        admission: Admission,
        log: AttemptLog,
        clock: Callable[[], float],
    ) -> None:
        self._platform = platform
        self._limits = limits
        self._admission = admission
        self._log = log
        self._clock = clock
        self._duplicated: set[tuple[str, int]] = set()
        """The plan digest and the shard of each duplicate."""
        self.is_allowed = True
        """Whether the last reconciliation permits any."""

    async def run(
        self, call: Call, invoke: Invocation, overdue_after: Callable[[], float | None]
    ) -> ReduceResult:
        """Invoke, and once more if the call straggles. The loser is recorded as an attempt.

        ``overdue_after`` returns the seconds that the call may take, once it has taken longer.
        """
        platform = self._platform
        identity = (call.plan.digest, call.shard)
        if not isinstance(platform, ReportsCapacity) or identity in self._duplicated:
            return await invoke()
        if not (platform.stops_on_cancel or self._limits.sweeps_late_writes):
            return await invoke()  # the loser's record could outlast the cleanup

        async def duplicate(entrant: Entrant) -> ReduceResult:
            await self._until_straggling(platform, call.shard, overdue_after)
            # This does not wait, so nothing can take the spare capacity first.
            async with self._admission.slot(call):
                self._duplicated.add(identity)
                return await entrant.run(invoke, self._clock)

        def record(loser: Entrant, end: End) -> None:
            lost = replace(call, started=loser.started or call.started)
            self._log.record(lost, end, loser.finished)  # it may have failed long before

        return await race(invoke, duplicate, self._clock, record)

    async def _until_straggling(
        self, platform: ReportsCapacity, shard: int, overdue_after: Callable[[], float | None]
    ) -> None:
        """Wait until an invocation is overdue, and there is capacity that nothing else needs."""
        pauses = self._limits.pauses
        admission = self._admission
        await asyncio.sleep(pauses.straggler_floor)
        while True:
            is_allowed = self.is_allowed and shard in admission.wanted and admission.has_room
            patience = overdue_after()
            if is_allowed and patience is not None and platform.has_spare_capacity(patience):
                return
            await asyncio.sleep(pauses.straggler_poll)

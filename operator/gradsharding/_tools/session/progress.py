"""Report the progress of a running round."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING

from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code

if TYPE_CHECKING:
    from collections.abc import Callable

    from gradsharding._coordinator.rounds.state.step import Calls, Step


@dataclass(frozen=True, slots=True)
class RoundProgress:
    """A snapshot of a running round.

    Byte and shard counts are zero until the round has a plan. They restart with each data pass
    and each revision of the plan.

    Attributes:
        round: The round's number in its series, or None for a single round.
        phase: `Collecting`, `Reducing`, `Completing` or `Ending`.
        message: Further detail for display; may be empty.
        updates: The number of updates accepted so far.
        bytes_done: Bytes that reducers have read.
        bytes_total: Bytes that reducers have to read.
        shards_done: Finished shards.
        shards_total: All shards.
        rejected: The number of updates rejected so far.
        first_rejection: While collecting, the key of the first rejected update, the cause and the
            fix; otherwise empty.
        awaited: While collecting, the names of the members that have not delivered.
    """

    round: int | None
    phase: str
    message: str
    updates: int
    bytes_done: int = 0
    bytes_total: int = 0
    shards_done: int = 0
    shards_total: int = 0
    rejected: int = 0
    first_rejection: str = ""
    awaited: tuple[str, ...] = ()


class RoundObserver(ABC):
    """Tracks the events of one round. All calls must come from the thread of its event loop."""

    def __init__(self) -> None:
        self._step: Step | None = None
        self._in_flight: dict[int, int] = {}

    def watch(self, step: Step, calls: Calls) -> None:
        """Record a reconciliation. The bytes of ended invocations are in its counts."""
        self._step = step
        self._in_flight = {
            shard: count for shard, count in self._in_flight.items() if shard in calls.running
        }
        self._report(step)

    def read(self, shard: int, count: int) -> None:
        """Record that the running invocation of ``shard`` has read ``count`` bytes so far."""
        # A slow shard may have two invocations, and the bar must not jump between them.
        self._in_flight[shard] = max(count, self._in_flight.get(shard, 0))
        if self._step is not None:
            self._report(self._step)

    @abstractmethod
    def _report(self, step: Step) -> None:
        """Report the progress after an event. ``step`` is the latest reconciliation."""


class ProgressReporter(RoundObserver):
    """Emits a RoundProgress whenever it changes."""

    def __init__(self, emit: Callable[[RoundProgress], None], number: int | None = None) -> None:
        super().__init__()
        self._emit = emit
        self._number = number
        self._last: RoundProgress | None = None

    def _report(self, step: Step) -> None:
        counts = step.counts
        plan = step.plan
        last = self._last
        if plan is not None:
            updates = len(plan.participants)
            codes = [rejection_code(update.reason) for update in plan.rejected]
            rejected = len(codes) - codes.count(RejectionCode.SAT_OUT)
        elif last is not None:
            updates = last.updates
            rejected = last.rejected
        else:
            updates = 0
            rejected = 0
        if counts.accepted is not None:
            updates = counts.accepted
        if counts.rejected is not None:
            rejected = counts.rejected
        if plan is not None:
            total = plan.bytes_to_read
            # All parts but the last have the same size.
            done = total * (counts.parts_reported or 0) // len(plan.parts)
            done = min(total, done + sum(self._in_flight.values()))
            amounts = done, total, counts.shards_reported or 0, len(plan.shards)
        elif last is not None:
            amounts = last.bytes_done, last.bytes_total, last.shards_done, last.shards_total
        else:
            amounts = 0, 0, 0, 0
        if step.finished is not None and step.finished.succeeded:
            amounts = amounts[1], amounts[1], amounts[3], amounts[3]
        self._last = RoundProgress(
            self._number, str(step.phase), step.message, updates, *amounts, rejected,
            step.rejection, step.awaited,
        )  # fmt: skip
        if self._last != last:
            self._emit(self._last)

"""One invocation, as the dispatcher and its parts pass it around, and the log of those that ended."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from gradsharding._coordinator.execution.race import End
from gradsharding._coordinator.planning.outputs.parts import PlannedPart
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.platforms.base import InvocationError, Throttled, Unreachable
from gradsharding._coordinator.rounds.state.outcome import Attempt, attempt_of
from gradsharding.errors import RoundFailed
from gradsharding_reducer.task import ReduceResult

_MAX_ATTEMPTS_DURING_PLATFORM_HOLD = 1000
"""Tests for a repair are billed, so a round records them until it has this many attempts."""


@dataclass(slots=True)
class Call:
    """An invocation for some parts of a shard, or for one of its slices."""

    plan: Plan
    shard: int
    parts: tuple[PlannedPart, ...]
    sizing: Sizing
    started: float = 0.0
    """The Unix time at which it got a slot, or 0."""
    sent: float | None = None
    """The monotonic time at which the platform got its task."""
    input_bytes: int = 0
    """The bytes that its task reads, once that is built."""


class AttemptLog:
    """The attempts of one round, which its manifest lists."""

    def __init__(self, platform: str, clock: Callable[[], float]) -> None:
        self._platform = platform
        self._clock = clock
        self.attempts: list[Attempt] = []
        self.awaits_platform = False
        """Whether the round waits for a repair, which may take any time."""
        self.tests_repair = False
        """Whether the current invocations only test for such a repair."""

    def record(self, call: Call, end: End, finished: float | None = None) -> None:
        """Add an invocation that has ended, by default just now."""
        if self._should_record(end):
            self.attempts.append(self._attempt(call, end, finished or self._clock()))

    def _should_record(self, end: End) -> bool:
        """A round's wait has no limit, but the manifest that lists its attempts does."""
        if self.awaits_platform and isinstance(end, RoundFailed | Throttled | Unreachable):
            return False
        has_parts = isinstance(end, ReduceResult) and bool(end.parts)
        if self.tests_repair and not has_parts:
            return len(self.attempts) < _MAX_ATTEMPTS_DURING_PLATFORM_HOLD
        return True

    def _attempt(self, call: Call, end: End, finished: float) -> Attempt:
        first = call.parts[0].number
        last = call.parts[-1].number
        read = call.plan.tasks.read_length(call.sizing.range_bytes)
        if isinstance(end, ReduceResult):
            return attempt_of(end, first, last, read, call.sizing.prefetch)
        attempt = Attempt(
            revision=call.plan.revision,
            shard=call.shard,
            first_part=first,
            last_part=last,
            outcome=type(end).__name__,
            detail=str(end),
            started=call.started or finished,
            finished=finished,
            bytes_read=0,
            bytes_written=0,
            gets=0,
            retries=0,
            seconds={},
            peak_rss_bytes=0,
            range_bytes=read,
            prefetch=call.sizing.prefetch,
            platform=self._platform,
            request_id="",
            memory_cap="",
            billed_ms=0,
        )
        if not isinstance(end, InvocationError):
            return attempt
        return replace(
            attempt,
            detail=end.detail,
            request_id=end.request_id,
            memory_cap=end.memory_cap,
            billed_ms=end.billed_ms,
        )

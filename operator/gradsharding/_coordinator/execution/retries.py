"""Retry policy: whether, when and with what read sizes a shard is invoked again. No I/O."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from gradsharding._coordinator.planning.sizing import memory, refusal
from gradsharding._coordinator.platforms.base import (
    DiskFailed,
    InvocationError,
    NodeLost,
    OutOfMemory,
    StoreFailed,
    Throttled,
    TimedOut,
    Unreachable,
)
from gradsharding._coordinator.rounds.state.custom_faults import missing_file
from gradsharding._coordinator.rounds.state.step import StoreTrouble
from gradsharding._shared.text import format_count
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.declaration import CustomFunction
from gradsharding_reducer.network.retry_rules import FULL_ADVICE, is_full
from gradsharding_reducer.task import Outcome, ReduceResult, Refusal, UrlKind

_REJECTED_KEYS = {"ExpiredToken", "InvalidAccessKeyId", "InvalidToken", "SignatureDoesNotMatch"}
"""The codes of denials that do not depend on the requested object."""


@dataclass(frozen=True, slots=True)
class Pauses:
    """Retry delays and waiting limits, in seconds."""

    first: float = 0.5
    """Base delay of the exponential backoff."""

    longest: float = 30.0
    """Maximum backoff before jitter, unless the platform requests more."""

    retry_after_parking: float = 1.0
    """Delay before retrying a shard whose source or upload turned out to exist."""

    busy: float = 600.0
    """Time beyond the function timeout for which a throttling or unreachable platform may prevent
    progress."""

    blocked: float = 600.0
    """Time for which the platform may be unable to start any function before the round fails."""

    batch_results: float = 5.0
    """Time to wait after a success for other invocations to end. Listing the store costs as much
    as a function's write."""

    outage_gap: float = 60.0
    """Reconciliations are at most 30 s apart. A gap longer than this means that the store was
    unreachable and nothing was invoked, so it does not count as time without progress."""

    straggler_floor: float = 15.0
    """Time for which an invocation runs at least before it is duplicated. Shorter delays are
    usually cold starts or a busy machine."""

    straggler_poll: float = 0.25
    """Interval at which a running invocation is compared with the finished ones."""

    def before(self, number: int, jitter: float) -> float:
        """Return the backoff after ``number`` attempts, scaled by 0.5 + ``jitter`` (in [0, 1))."""
        return (0.5 + jitter) * min(self.longest, self.first * 2.0 ** min(number, 10))


@dataclass(frozen=True, slots=True)
class ShardState:
    """The retry state of one shard."""

    missing: tuple[int, int] = (0, 0)
    """First and last missing part when it was last requested. Any change counts as progress."""
    tries: int = 0
    """Consecutive invocations without progress."""
    step: int = 0
    """Memory steps below the round's initial sizing."""
    denied: int = 0
    waits: int = 0
    """Consecutive Throttled or Unreachable results."""
    not_before: float = 0.0
    parked: Outcome | None = None
    """SourceGone or Cancelled: do not retry until a reconciliation has checked the cause."""
    gone: int | None = None
    """The participant that SourceGone named."""
    failure: RoundFailed | None = None
    store_cause: StoreFailed | None = None
    """The last complaint about the store among the invocations that ``tries`` counts."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits on one round's invocations."""

    memory_mib: int
    timeout_seconds: int
    backoff_limit: int
    max_concurrency: int
    pauses: Pauses = field(default_factory=Pauses)
    sweeps_late_writes: bool = False
    """Whether this process later removes what a cancelled function writes after the round."""


def after(
    state: ShardState,
    end: ReduceResult | Exception,
    sizing: memory.Sizing,
    limits: Limits,
    now: float,
    jitter: float,
    lowered: Callable[[memory.Sizing, int], memory.Sizing | None] = memory.lower,
    function: CustomFunction | None = None,
    describe_input: Callable[[int], str] = "source {}".format,
) -> ShardState:
    """Return a shard's state after an invocation.

    ``jitter`` is in [0, 1). ``lowered`` reduces a sizing by some steps, like ``memory.lower``.
    ``function`` is the user's function, if the invocation called one. ``describe_input`` names an
    input, given its index.
    """

    def pause(number: int) -> float:
        return now + limits.pauses.before(number, jitter)

    match end:
        case ReduceResult() if unavailable := missing_file(end):
            return replace(state, failure=unavailable)
        case ReduceResult(outcome=Outcome.DONE | Outcome.PARTIAL | Outcome.BAD_VALUES):
            # Count it as an attempt until its record is seen, so that a response without a record
            # cannot loop forever.
            return replace(state, tries=state.tries + 1, denied=0, waits=0)
        case ReduceResult(outcome=Outcome.SOURCE_GONE):
            return replace(
                state, parked=Outcome.SOURCE_GONE, gone=end.refusal.source if end.refusal else None
            )
        case ReduceResult(outcome=Outcome.CANCELLED) if (
            end.refusal and end.refusal.url is UrlKind.PART
        ):
            return replace(state, parked=Outcome.CANCELLED)
        case ReduceResult(outcome=Outcome.DENIED):
            if state.denied:
                return replace(state, failure=_denial(end.refusal, describe_input))
            return replace(state, denied=1)
        case OutOfMemory(remedy="") if function is not None:
            # Its arguments have a fixed size, so smaller read ranges would not make it need less.
            message = (
                f"{function} ran out of memory in a reducer with {limits.memory_mib} MiB: "
                f"allocate less, or {refusal.more_memory(limits.memory_mib)}"
            )
            return replace(state, failure=RoundFailed(Reason.CUSTOM_METHOD_FAILED, message))
        case OutOfMemory():
            if lowered(sizing, state.step + 1) is None:
                message = (
                    f"a function with {limits.memory_mib} MiB ran out of memory even with the "
                    f"smallest read ranges: {refusal.more_memory(limits.memory_mib)}"
                )
                if end.remedy:
                    message = (
                        f"even with the smallest read ranges, a function was {end.detail}: "
                        f"{end.remedy}"
                    )
                return replace(state, failure=RoundFailed(Reason.OUT_OF_MEMORY, message))
            return replace(state, step=state.step + 1)
        case Throttled(retry_after=seconds):
            return replace(
                state, waits=state.waits + 1, not_before=max(now + seconds, pause(state.waits))
            )
        case NodeLost():
            # Earlier waits were probably for the same node, so the backoff starts over.
            return replace(state, waits=1, not_before=pause(0))
        case Unreachable() | ReduceResult():
            return replace(state, waits=state.waits + 1, not_before=pause(state.waits))
        case RoundFailed():
            return replace(state, failure=end)
        case _:
            tries = state.tries + 1
            if isinstance(end, StoreFailed):
                state = replace(state, store_cause=end)
            failure = None
            if tries >= limits.backoff_limit:
                failure = terminal_failure(end, limits, state.store_cause, sizing.assumes_kernels)
            return replace(state, tries=tries, waits=0, not_before=pause(tries), failure=failure)


def _denial(refusal: Refusal | None, describe_input: Callable[[int], str]) -> RoundFailed:
    """Build the failure for a shard whose URLs were denied twice in a row."""
    url = refusal.url if refusal else None
    code = refusal.code if refusal else ""
    advice = "check the permissions of the credentials and this machine's clock"
    if is_full(None, code):
        advice = FULL_ADVICE
    elif code == "ExpiredToken":
        advice = (
            "they end with the credentials that signed them, so use credentials that last longer "
            "than one part takes, and check this machine's clock"
        )
    denied = f"{url or 'unknown'} URLs"
    if refusal is not None and refusal.source is not None:
        denied += f" for {describe_input(refusal.source)}"
    message = f"the store denied newly presigned {denied} ({code}): {advice}"
    # A site can make its own update unreadable, and must not be able to hold up a series that way.
    is_about_update = url is UrlKind.SOURCE and code not in _REJECTED_KEYS
    if refusal is None or refusal.status is None or is_about_update:
        return RoundFailed(Reason.STORE_DENIED, message)
    return StoreTrouble(Reason.STORE_DENIED, message, message)


def terminal_failure(
    end: Exception | None,
    limits: Limits,
    store_cause: StoreFailed | None = None,
    assumes_kernels: bool = False,
) -> RoundFailed:
    """Build the failure for a shard that has used ``backoff_limit`` attempts.

    If the store has cost it any of them, as ``store_cause`` says, a series grants it new ones.
    """
    failure = _out_of_attempts(end, limits, assumes_kernels)
    if store_cause is None:
        return failure
    return StoreTrouble(
        failure.reason, failure.message, store_cause.detail, store_cause.failed_input
    )


def _out_of_attempts(end: Exception | None, limits: Limits, assumes_kernels: bool) -> RoundFailed:
    limit = limits.backoff_limit
    tries = f"{format_count(limit, 'attempt')} without progress"
    if isinstance(end, TimedOut) and end.remedy:
        message = f"a shard failed after {tries}: {end.detail}: {end.remedy}"
        return RoundFailed(Reason.FUNCTION_TIMED_OUT, message)
    if isinstance(end, TimedOut):
        message = (
            f"a shard finished no part within {limits.timeout_seconds} s ({tries}): "
            "increase spec.function.timeoutSeconds"
        )
        if assumes_kernels:  # a function that times out cannot report which ones it has
            message += (
                ", or use fewer updates. This many fit the timeout only with native kernels: check "
                "that reducers run on Linux with AVX2 or arm64, without GRADSHARDING_KERNELS=numpy"
            )
        return RoundFailed(Reason.FUNCTION_TIMED_OUT, message)
    if isinstance(end, DiskFailed):
        return RoundFailed(Reason.DISK_UNUSABLE, f"a shard failed after {tries}: {end.detail}")
    if isinstance(end, InvocationError):
        detail = end.detail
    elif end:
        detail = type(end).__name__
    else:
        detail = "the function responded but stored no record"
    return RoundFailed(
        Reason.FUNCTION_FAILED,
        f"a shard failed after {tries}: {detail or 'the function reported no reason'}",
    )

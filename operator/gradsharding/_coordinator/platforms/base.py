"""The platform interface: run one reducer task under a memory cap and a timeout.

To add a platform, implement ``Platform``, declare its capabilities in ``api/platforms.py`` and
register its builder in ``platforms/registry.py``.

The class names of the ``InvocationError`` subclasses are stored as attempt outcomes and used as
metric labels, so they must not change.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from gradsharding.api.platforms import Capabilities
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.blocker import Blocker
from gradsharding_reducer.custom.declaration import CustomFunction
from gradsharding_reducer.invocation.failures import FailedInput
from gradsharding_reducer.task import ReduceResult, ReduceTask

if TYPE_CHECKING:
    from collections.abc import Mapping
    from contextlib import AbstractAsyncContextManager

    from gradsharding._coordinator.planning.estimates.compare import Estimate
    from gradsharding._coordinator.planning.estimates.cost import Work


@dataclass(frozen=True, slots=True)
class FunctionSpec:
    """The settings that all functions of a round need.

    Attributes:
        memory_mib: The memory cap of each invocation.
        timeout_seconds: The time limit of each invocation.
        max_concurrency: The round's limit on concurrent invocations.
        at_once: The largest number of this round's shards that run concurrently.
        origins: The store origins that functions may connect to, as ``scheme://host:port``.
        ca_pem: Additional certificates to trust, in PEM format.
        custom: The user's function, whose file the reducers must have.
        disk_mib: The space for each invocation's temporary files. It is 0 if its parts fit in
            memory, or if the model is not known yet.
        memory_mib_without_files: The memory at which ``disk_mib`` would be 0, for messages.
    """

    memory_mib: int
    timeout_seconds: int
    max_concurrency: int
    at_once: int
    origins: tuple[str, ...]
    ca_pem: str | None = None
    custom: CustomFunction | None = None
    disk_mib: int = 0
    memory_mib_without_files: int = 0


WaitReason = tuple[Reason, str]
"""What a platform reports: a reason code and a message for the user. The reason is ``Reducing`` for
a wait that needs no action. Any other reason blocks the round, and fails it if it persists."""


@dataclass(frozen=True, slots=True)
class PlatformWait:
    """Why a platform's invocations wait. At most one attribute is set.

    Attributes:
        blocker: What keeps the functions from starting until someone repairs it.
        note: The description of a wait that ends by itself.
    """

    blocker: Blocker | None = None
    note: str | None = None

    @classmethod
    def of(cls, trouble: WaitReason | None) -> PlatformWait:
        """Interpret a platform's ``trouble``, which may be a plain tuple."""
        if trouble is None:
            return cls()
        reason, message = trouble
        if reason == Reason.REDUCING:
            return cls(note=message)
        return cls(blocker=Blocker(reason, message))


MAX_MESSAGE_CHARACTERS = 900


def one_line(text: str, limit: int = MAX_MESSAGE_CHARACTERS) -> str:
    """Make another system's message safe to display: escape control characters and truncate it."""
    words = " ".join(text.split())[: limit + 1]
    line = "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode()
        for character in words
    )
    return line if len(line) <= limit else f"{line[: limit - 3]}..."


def not_starting(message: str) -> Blocker | None:
    """Return a FunctionsNotStarting report, or None if the message is empty."""
    return Blocker(Reason.FUNCTIONS_NOT_STARTING, one_line(message)) if message else None


class PlatformHost:
    """Resources and settings that the host process provides to platforms.

    Examples are a Kubernetes client and an allowlist of functions. Each platform defines its own
    type and looks it up, so adding a platform does not change this class.

    Args:
        *offers: The objects to provide, at most one per type.
    """

    def __init__(self, *offers: object) -> None:
        self._offers = {type(offer): offer for offer in offers}

    def offer[T](self, kind: type[T]) -> T | None:
        """Look up an object by its exact type.

        Args:
            kind: The type that the platform defines.

        Returns:
            The object, or None if this process does not provide one.
        """
        found = self._offers.get(kind)
        return found if isinstance(found, kind) else None


class Platform(Protocol):
    """Runs the reducer invocations of one round.

    The round calls ``prepare``, then ``invoke`` inside ``turn`` for each attempt, and finally
    ``release``. Invocations run concurrently. The round, not the platform, decides on retries.
    """

    name: str
    """The name recorded in attempts: the declaration's name in lowercase."""

    capabilities: Capabilities
    """The limits of the platform's functions, which the planner respects."""

    trouble: WaitReason | None
    """The reason why invocations are waiting, or None. The round polls it."""

    async def prepare(self, function: FunctionSpec) -> None:
        """Make the function ready for invocations. Must be idempotent.

        Args:
            function: The settings that the function needs.

        Raises:
            RoundFailed: The function cannot be provided. The reason is shown to the user.
            InvocationError: The failure is temporary, and the caller should retry.
        """
        ...

    def turn(self, round_: str) -> AbstractAsyncContextManager[None]:
        """Reserve capacity for one invocation.

        The task is signed only after admission, because its URLs last for only one invocation.

        Args:
            round_: Identifies the round, so that shared capacity can be divided fairly.

        Returns:
            A context manager that waits for capacity on entry and releases it on exit.
        """
        ...

    async def invoke(self, task: ReduceTask, attempt: int) -> ReduceResult:
        """Run one task. Cancellation stops or abandons the invocation.

        Args:
            task: The task, with presigned URLs.
            attempt: The number of this attempt at the shard.

        Returns:
            The reducer's result, whatever its outcome, with ``runtime`` filled in.

        Raises:
            InvocationError: No result was received. The subclass determines the retry.
            RoundFailed: Retrying cannot help, for example because the task is too large.
        """
        ...

    async def release(self) -> None:
        """Release the resources from ``prepare`` that this process owns."""
        ...


@runtime_checkable
class StartsEarly(Protocol):
    """A platform that can start functions while a round is still collecting and planning."""

    def start_early(self, function: FunctionSpec) -> None:
        """Start functions in the background, until ``release``. ``prepare`` reports any failure.

        Args:
            function: The expected settings. ``at_once`` is an estimate.
        """
        ...


@runtime_checkable
class Wakes(Protocol):
    """A platform whose idle functions stop by themselves, and are slow to start again.

    A collecting round calls these methods in the background. It ignores their errors, and cancels
    them when it closes. They may do nothing, and must not set ``trouble``.
    """

    async def create_idle(self, function: FunctionSpec) -> None:
        """Create the function if it is missing, without starting it.

        Args:
            function: The expected settings. ``at_once`` is an estimate.
        """
        ...

    async def wake(self, function: FunctionSpec) -> None:
        """Start the function for a round that is about to close, without taking a ``turn``.

        Args:
            function: The expected settings. ``at_once`` is an estimate.
        """
        ...


@runtime_checkable
class BillsWakes(Protocol):
    """A platform that bills for its wakes, which count in a round's cost but are no attempts."""

    billed_wakes: list[int]
    """The billed milliseconds of each wake that has run."""


@runtime_checkable
class PacksTasks(Protocol):
    """A platform that sends a task in a smaller form. A round then keeps only that form."""

    def pack(self, task: ReduceTask) -> bytes:
        """Encode a task. It is called in a thread.

        Args:
            task: The task, with presigned URLs.

        Returns:
            The payload for ``invoke``.

        Raises:
            RoundFailed: The task is too large.
        """
        ...

    async def invoke(self, task: ReduceTask | bytes, attempt: int) -> ReduceResult:
        """Run one task, as ``Platform.invoke`` does.

        Args:
            task: The task, or the result of ``pack``.
            attempt: The number of this invocation of the shard.

        Returns:
            The reducer's result.
        """
        ...


@runtime_checkable
class ObservesQuota(Protocol):
    """A platform whose account may admit fewer functions than a round would use by default."""

    async def probe_quota(self, count: int) -> int | None:
        """Return the number of functions that the account admits now, or None if it has room.

        It follows ``prepare``.

        Args:
            count: The number of functions that the round would run at once.
        """
        ...


@runtime_checkable
class ChecksEarly(Protocol):
    """A platform that a series can check before its sites train."""

    async def check_usable(self, function: FunctionSpec) -> None:
        """Check the platform, without creating or invoking anything. Only ``release`` follows.

        Args:
            function: The expected settings, without ``ca_pem``.

        Raises:
            RoundFailed: The platform is unusable. The reason is shown to the user.
            InvocationError: The check was inconclusive.
        """
        ...


@runtime_checkable
class ChecksMethod(Protocol):
    """A platform whose reducers are deployed with the files of custom methods."""

    async def check_method(self, custom: CustomFunction) -> None:
        """Have one reducer load and try the function. It is called like ``invoke``.

        Args:
            custom: The user's function.

        Raises:
            RoundFailed: The reducer is outdated, lacks the file, or has found a mistake in it.
            InvocationError: The check was inconclusive.
        """
        ...


@runtime_checkable
class ReportsCapacity(Protocol):
    """A platform on which a slow shard may get a second invocation."""

    stops_on_cancel: bool
    """Whether a cancelled invocation has stopped writing once ``invoke`` has ended."""

    def has_spare_capacity(self, seconds: float) -> bool:
        """Check whether one more invocation would start at once, without delaying any other.

        Args:
            seconds: How long no admitted invocation may have waited for a function. One that has
                waited is not slow, but started late.

        Returns:
            True only if ``turn`` would not wait.
        """
        ...


class Pricing(Protocol):
    """The cost model of a platform that bills for invocations. It performs no I/O."""

    def estimate(self, work: Work, memory_mib: int, shards: int, concurrency: int) -> Estimate:
        """Estimate a round's time and cost before it runs.

        Args:
            work: The size of the round.
            memory_mib: The memory of each function.
            shards: The maximum number of shards.
            concurrency: The maximum number of concurrent invocations.

        Returns:
            The estimate.

        Raises:
            RoundFailed: The work does not fit the functions' limits.
        """
        ...

    def measured_cost(self, document: Mapping[str, Any]) -> dict[str, Any] | None:
        """Compute the cost of a finished round.

        Args:
            document: The round's manifest or Failed outcome, as parsed JSON.

        Returns:
            The cost as JSON-compatible data, or None if no attempt ran on this platform.
        """
        ...


class InvocationError(Exception):
    """An invocation returned no result.

    Attributes:
        detail: A description for the user, which must not contain signed URLs.
        request_id: The platform's identifier for the invocation, if any.
        billed_ms: The milliseconds that the platform bills despite the failure.
        memory_cap: The mechanism that limited the function's memory, if the function ran.
    """

    billed_ms: int = 0
    memory_cap: str = ""

    def __init__(self, detail: str = "", request_id: str = "") -> None:
        super().__init__(detail)
        self.detail = detail
        self.request_id = request_id


class OutOfMemory(InvocationError):
    """The function ran out of memory. The round retries with smaller buffers.

    Attributes:
        remedy: What to do if the function's own cap was not the cause, so that raising it would
            not help. Otherwise empty.
    """

    def __init__(
        self, detail: str = "", request_id: str = "", *, memory_cap: str = "", remedy: str = ""
    ) -> None:
        super().__init__(detail, request_id)
        self.memory_cap = memory_cap
        self.remedy = remedy


class TimedOut(InvocationError):
    """No result arrived within the timeout, although the work may have been completed.

    Attributes:
        remedy: What to do if the function's own timeout was not the cause, so that raising it would
            not help. Otherwise empty.
    """

    def __init__(self, detail: str = "", request_id: str = "", *, remedy: str = "") -> None:
        super().__init__(detail, request_id)
        self.remedy = remedy


class Throttled(InvocationError):
    """The platform has no free capacity. The round retries after a backoff.

    Attributes:
        retry_after: The delay in seconds that the platform requested, or 0.
    """

    def __init__(self, detail: str = "", retry_after: float = 0.0) -> None:
        super().__init__(detail)
        self.retry_after = retry_after


class Unreachable(InvocationError):
    """The platform could not be reached. The round retries after a backoff.

    Attributes:
        prepare_anew: Call ``prepare`` again first, because the function may be gone or not ready.
        is_refused: It is certain that no function has started.
    """

    def __init__(
        self,
        detail: str = "",
        request_id: str = "",
        *,
        prepare_anew: bool = False,
        is_refused: bool = False,
    ) -> None:
        super().__init__(detail, request_id)
        self.prepare_anew = prepare_anew
        self.is_refused = is_refused


class NodeLost(Unreachable):
    """A machine that may have run the invocation stopped responding. The round retries at once."""


class FunctionFailed(InvocationError):
    """The function ran and failed, because of a bug or an incompatible environment.

    Attributes:
        failed_input: The input that the function could not read, if it has named one.
    """

    failed_input: FailedInput | None = None


class StoreFailed(FunctionFailed):
    """The function reported that it cannot use the store. A round of a series waits for a repair."""


class DiskFailed(FunctionFailed):
    """The function could not keep its parts in files. A round of a series waits for a repair.

    ``detail`` ends with the platform's remedy.
    """

"""The input and the result of one reconciliation."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Any

from gradsharding._coordinator.planning.outputs.parts import PlannedPart
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.rounds.state.outcome import Attempt
from gradsharding._coordinator.rounds.state.rejections import RejectedUpdate
from gradsharding._shared.store import ObjectInfo
from gradsharding.errors import ModelWarning, RoundFailed
from gradsharding.errors.reason import AnyReason, Reason
from gradsharding.errors.reason.blocker import Blocker
from gradsharding_reducer.invocation.failures import FailedInput
from gradsharding_reducer.task import ReduceResult


class StoreTrouble(RoundFailed):
    """A shard's failure that a repair of the store, or of the functions' way to it, would end.

    ``reason`` and ``message`` are for a round that fails, and ``cause`` for one that waits.
    """

    def __init__(
        self, reason: AnyReason, message: str, cause: str, failed_input: FailedInput | None = None
    ) -> None:
        super().__init__(reason, message)
        self.cause = cause
        self.failed_input = failed_input


@dataclass(frozen=True, slots=True)
class GivenUp:
    """A shard that is not retried, unless the store shows that its failed invocation progressed."""

    missing: tuple[int, int]
    """First and last part of that invocation."""
    why: RoundFailed


@dataclass(frozen=True, slots=True)
class Calls:
    """A snapshot of the invocations for one reconciliation. Shards belong to plan ``digest``."""

    digest: str = ""
    ends: int = 0
    """Number of invocations that had ended. The reconciliation's listing includes their writes,
    but not necessarily those of invocations that end later."""
    running: frozenset[int] = frozenset()
    source_gone: Mapping[int, int | None] | None = None
    """Maps a shard to the participant that it reported missing."""
    upload_gone: frozenset[int] = frozenset()
    given_up: Mapping[int, GivenUp] = field(default_factory=dict)
    attempts: tuple[Attempt, ...] = ()
    results: Mapping[int, ReduceResult] = field(default_factory=dict)
    """The last response of each shard, which saves reading a record with the same content."""
    wakes: tuple[int, ...] = ()
    """The billed milliseconds of each invocation that only started a function."""


class Intent(Enum):
    """The action that the user requests for a round."""

    RUN = auto()
    SUSPEND = auto()
    """Start no invocations. Running ones finish, and their results count."""
    DELETE = auto()
    """Clean up, but first complete a revision whose outcome is already Complete."""


class RoundPhase(StrEnum):
    """The phase shown to users. It is informational: the store holds the actual state."""

    COLLECTING = Reason.COLLECTING
    REDUCING = Reason.REDUCING
    COMPLETING = Reason.COMPLETING
    ENDING = Reason.ENDING

    @property
    def reason(self) -> Reason:
        """The matching condition reason."""
        return Reason(self.value)


@dataclass(frozen=True, slots=True)
class Counts:
    """Update and shard counts. None means that this reconciliation did not determine the value."""

    found: int | None = None
    accepted: int | None = None
    rejected: int | None = None
    ignored: int | None = None
    excluded: int | None = None
    participants: int | None = None
    shards: int | None = None
    shards_reported: int | None = None
    parts_reported: int | None = None


@dataclass(frozen=True, slots=True)
class Finished:
    """A round's result. ``document`` is the manifest, or the Failed outcome in the same shape."""

    succeeded: bool
    reason: AnyReason
    message: str
    document: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Step:
    """The result of a reconciliation: invoke missing shards, or stop all invocations.

    The next reconciliation is due after ``delay`` seconds, or when an invocation ends.
    """

    phase: RoundPhase
    delay: float = 0.0
    message: str = ""
    counts: Counts = field(default_factory=Counts)
    until: float | None = field(default=None, kw_only=True)
    """The end of the wait, in Unix seconds: ``deadline``, or that of a secure round's phase."""
    deadline: float | None = field(default=None, kw_only=True)
    """While the round waits for sites, its collection deadline in Unix seconds."""
    rejection: str = field(default="", kw_only=True)
    """During collection, the first rejected update with its cause and fix. It ends ``message``."""
    awaited: tuple[str, ...] = field(default=(), kw_only=True)
    """During collection, the names of the members that have not delivered a usable update."""
    rejections: tuple[RejectedUpdate, ...] | None = field(default=None, kw_only=True)
    """During collection, the members' rejected updates. None if the updates were not listed."""
    warnings: tuple[ModelWarning, ...] = field(default=(), kw_only=True)
    """During collection, which sites have ended, and why the updates would not fit the functions."""
    plan: Plan | None = None
    digest: str = ""
    missing: Mapping[int, tuple[PlannedPart, ...]] = field(default_factory=dict)
    """Shards to invoke, unless they are already running."""
    sizing: Sizing | None = None
    """The plan's read sizing, lowered if the memory limit has changed since planning."""
    release: frozenset[int] = frozenset()
    """Parked shards that may run again, because their reason to wait no longer applies."""
    may_duplicate: bool = field(default=True, kw_only=True)
    """Whether two invocations of a shard leave the same ETags, so that a straggler may run twice."""
    reset_retries: bool = False
    """Reset the retry state of all shards, after rejected parts or a wait for the platform."""
    blocker: Blocker | None = field(default=None, kw_only=True)
    """Why the round waits for longer than usual: for the platform, the store or more sites."""
    tests_repair: bool = field(default=False, kw_only=True)
    """Whether the round waits for its store or a disk, so that an invocation is only a test."""
    committed: ObjectInfo | None = field(default=None, kw_only=True)
    """The output, in the step that has written its manifest. Only the cleanup remains."""
    stop: bool = False
    """Stop all invocations before the next reconciliation."""
    finished: Finished | None = None

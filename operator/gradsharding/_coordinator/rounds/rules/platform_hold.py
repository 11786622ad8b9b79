"""Keep a round of a series waiting while its platform is unusable, or cannot use the store.

Failing would discard the sites' work, and the next round would fail in the same way. Nothing is
stored: a process that takes over invokes the shards, and finds the cause again.
"""

from dataclasses import replace

from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.rules.context import Context, Observation, Revision
from gradsharding._coordinator.rounds.rules.revise import given_up
from gradsharding._coordinator.rounds.rules.stuck_outputs import StuckOutputs
from gradsharding._coordinator.rounds.rules.unreadable_input import with_advice
from gradsharding._coordinator.rounds.state.step import RoundPhase, Step, StoreTrouble
from gradsharding.api.platforms import PLATFORMS
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.blocker import Blocker

_DECLARED_GROUPS = {platform.unusable_reasons for platform in PLATFORMS.values()}

UNUSABLE_PLATFORM = {
    Reason.FUNCTIONS_NOT_STARTING,
    Reason.PULL_SECRET_MISSING,
    Reason.FUNCTION_OUTDATED,
    Reason.CUSTOM_METHOD_UNAVAILABLE,
    Reason.DISK_UNUSABLE,
    Reason.NO_PROGRESS,
    *(reason for reason in Reason if reason.group in _DECLARED_GROUPS),
}
"""The failures that do not depend on a round's updates."""

_MAX_PAUSE_FACTOR = 10
"""Each test of the store or a disk costs an invocation, so the pause doubles up to five minutes."""


class PlatformHold:
    """Turns failures that a repair would end into a blocker and periodic retries."""

    def __init__(self, context: Context, *, awaits_platform: bool, awaits_store: bool) -> None:
        self._context = context
        self._awaits_platform = awaits_platform
        self._awaits_store = awaits_store
        self._retry_at: float | None = None
        self._blocker: Blocker | None = None
        self._blocked_at = ("", 0)
        """The plan's digest and its number of finished parts when the blocker was last seen."""
        self._stuck_outputs = StuckOutputs(context)
        self._pause_factor = 1
        self._testing_shard: int | None = None
        """While the store or a disk is the cause, the only shard that is retried."""

    def holds(self, failure: RoundFailed, observation: Observation) -> bool:
        """Return whether the round outlasts this failure of a shard."""
        # After the store has rejected parts, the upload may have to be replaced instead.
        may_have_damaged_upload = observation.decided is not None
        if isinstance(failure, StoreTrouble):
            return self._awaits_store and not may_have_damaged_upload
        if failure.reason is Reason.NO_PROGRESS and may_have_damaged_upload:
            return False
        return self._awaits_platform and failure.reason in UNUSABLE_PLATFORM

    def wait(self, observation: Observation, revision: Revision) -> Step | None:
        """Return the step of a round that is held or needs new uploads, or else None."""
        failure = given_up(observation.calls, revision.state)
        is_new_trouble = isinstance(failure, StoreTrouble) and self._retry_at is None
        if is_new_trouble and observation.decided is None:
            step = self._stuck_outputs.replace(observation, revision, may_wait=self._awaits_store)
            if step is not None:
                return step
        if failure is None or not self.holds(failure, observation):
            self._retry_at = None
            return None
        self._note_cause(failure, observation, revision.plan)
        position = (revision.digest, len(revision.state.reported))
        if position != self._blocked_at or self._testing_shard is None:
            self._pause_factor = 1
        self._blocked_at = position
        now = self._context.monotonic()
        if self._retry_at is None:
            self._retry_at = now + self._pause_factor * self._context.timing.longest
            self._pause_factor = min(2 * self._pause_factor, _MAX_PAUSE_FACTOR)
        return Step(
            RoundPhase.REDUCING,
            delay=max(0.0, self._retry_at - now),
            counts=revision.counts,
            plan=revision.plan,
            digest=revision.digest,
            reset_retries=now >= self._retry_at,
            stop=bool(observation.calls.running),
            blocker=self._blocker,
        )

    def _note_cause(self, failure: RoundFailed, observation: Observation, plan: Plan) -> None:
        shards = observation.calls.given_up
        failed_shard = next(shard for shard in shards if shards[shard].why is failure)
        if not isinstance(failure, StoreTrouble):
            self._blocker = Blocker(Reason(failure.reason), failure.message)
            self._testing_shard = failed_shard if failure.reason is Reason.DISK_UNUSABLE else None
            return
        is_denied = failure.reason is Reason.STORE_DENIED
        reason = Reason.STORE_DENIED if is_denied else Reason.STORE_UNREACHABLE
        origin = self._context.output.origin
        cause = with_advice(failure.cause, failure.failed_input, self._context, plan)
        message = f"the functions cannot use the store {origin}: {cause}"
        self._blocker = Blocker(reason, self._stuck_outputs.cause or message)
        self._testing_shard = failed_shard

    def with_blocker(self, step: Step) -> Step:
        """Keep reporting the cause until a retry finishes a part, so that a status is steady."""
        if not step.missing or (step.digest, step.counts.parts_reported) != self._blocked_at:
            return step
        step = replace(step, blocker=self._blocker)
        shard = self._testing_shard
        if shard is None or shard not in step.missing:
            return step
        return replace(step, missing={shard: step.missing[shard]}, tests_repair=True)

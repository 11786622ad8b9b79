"""Keep a round of a series waiting while its platform is unusable.

Failing would discard the sites' work, and the next round would fail in the same way. Nothing is
stored: a process that takes over invokes the shards, and finds the cause again.
"""

from dataclasses import replace

from gradsharding.api.platforms import PLATFORMS
from gradsharding.errors import RoundFailed
from gradsharding.reason import Reason
from gradsharding.rounds.rules.context import Context, Observation, Revision
from gradsharding.rounds.rules.revise import given_up
from gradsharding.rounds.state.step import RoundPhase, Step

_DECLARED_GROUPS = {platform.unusable_reasons for platform in PLATFORMS.values()}

UNUSABLE_PLATFORM = {
    Reason.FUNCTIONS_NOT_STARTING,
    Reason.PULL_SECRET_MISSING,
    Reason.FUNCTION_OUTDATED,
    Reason.CUSTOM_METHOD_UNAVAILABLE,
    Reason.NO_PROGRESS,
    *(reason for reason in Reason if reason.group in _DECLARED_GROUPS),
}
"""The failures that do not depend on a round's updates."""


class PlatformHold:
    """Turns the failures of an unusable platform into a blocker and periodic retries."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._retry_at: float | None = None
        self._blocker: tuple[Reason, str] | None = None
        self._blocked_at = ("", 0)
        """The plan's digest and its number of finished parts when the blocker was last seen."""

    def holds(self, failure: RoundFailed, observation: Observation) -> bool:
        """Return whether the round outlasts this failure of a shard."""
        if failure.reason is Reason.NO_PROGRESS and observation.decided is not None:
            return False  # the store has rejected parts, so the upload may have to be replaced
        return failure.reason in UNUSABLE_PLATFORM

    def wait(self, observation: Observation, revision: Revision) -> Step | None:
        """Return the step of a round that is held, or None if it can proceed."""
        failure = given_up(observation.calls, revision.state)
        if failure is None or not self.holds(failure, observation):
            self._retry_at = None
            return None
        self._blocker = (Reason(failure.reason), failure.message)
        self._blocked_at = (revision.digest, len(revision.state.reported))
        now = self._context.clock()
        if self._retry_at is None:
            self._retry_at = now + self._context.timing.longest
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

    def with_blocker(self, step: Step) -> Step:
        """Keep reporting the cause until a retry finishes a part, so that a status is steady."""
        if step.missing and (step.digest, step.counts.parts_reported) == self._blocked_at:
            return replace(step, blocker=self._blocker)
        return step

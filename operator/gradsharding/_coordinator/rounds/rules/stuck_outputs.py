"""Start a new revision if shards fail because the upload of an output is stuck."""

from gradsharding._coordinator.rounds.rules.context import (
    Context,
    Observation,
    Revision,
    decide,
    fail,
)
from gradsharding._coordinator.rounds.rules.revise import UPLOADS_LOST
from gradsharding._coordinator.rounds.state.outcome import Verdict
from gradsharding._coordinator.rounds.state.step import Step
from gradsharding._shared.store.stuck_uploads import PATIENCE_SECONDS, describe_stuck, is_stuck
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason


class StuckOutputs:
    """Tests an undecided revision's uploads whenever the store has cost a shard its attempts."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._stuck: tuple[str, str] | None = None
        self._stuck_since = 0.0
        self._finished_parts = 0
        self.cause: str | None = None
        """The status message of a waiting round, if the last test has found a stuck upload."""

    def replace(
        self, observation: Observation, revision: Revision, *, may_wait: bool
    ) -> Step | None:
        """Return the step that ends the revision, or None if the shard's failure stands."""
        context = self._context
        if len(revision.state.reported) != self._finished_parts:  # the uploads have worked since
            self._finished_parts = len(revision.state.reported)
            self._stuck = None
        stuck = self._find(observation, revision)
        now = context.monotonic()
        if stuck != self._stuck:
            self._stuck = stuck
            self._stuck_since = now
        self.cause = None
        if stuck is None:
            return None
        key, _ = stuck
        cause = describe_stuck(context.output, key)
        if revision.plan.uploads_lost >= UPLOADS_LOST:
            self.cause = (
                f"{cause}. The round has replaced its uploads {UPLOADS_LOST} times already: start "
                "all of the store's servers"
            )
            why = RoundFailed(Reason.UPLOAD_LOST, self.cause)
            return None if may_wait else fail(context, observation, why)
        # A round that cannot wait would fail, which discards its finished shards too.
        if now - self._stuck_since >= PATIENCE_SECONDS or not may_wait:
            return decide(context, observation, Verdict.NEXT, revision)
        self.cause = f"{cause}. If that lasts, the round replaces the upload"
        return None

    def _find(self, observation: Observation, revision: Revision) -> tuple[str, str] | None:
        """Return the key and ID of a stuck upload that a failed shard has yet to write to."""
        missing = revision.state.missing
        failed = {
            part.number for shard in observation.calls.given_up for part in missing.get(shard, ())
        }
        plan = revision.plan
        uploads = plan.uploads
        for output in plan.outputs if uploads else ():
            is_needed = any(part.number in failed for part in output.parts)
            if is_needed and is_stuck(self._context.output, output.key, uploads[output.key]):
                return output.key, uploads[output.key]
        return None

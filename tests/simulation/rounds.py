"""Drive the product's ``Round``, and run the real reducer in place of a platform."""

from collections import Counter
from dataclasses import replace
from math import inf

from simulation.scheduler import require

from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.state.custom_faults import missing_file
from gradsharding._coordinator.rounds.state.rejections import RoundRejections
from gradsharding._coordinator.rounds.state.step import Calls, GivenUp, Intent, RoundPhase
from gradsharding._coordinator.rounds.wait_policy import TRIAL
from gradsharding._coordinator.series.progress import RoundEnd
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.network.allowed_origins import AllowedOrigins
from gradsharding_reducer.network.s3_client import RetryPolicy
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import Outcome

REDUCER_SECONDS = 0.5
BACKOFF_LIMIT = 2


class SimulatedDriver:
    """One process's work on one attempt."""

    def __init__(self, world, owned, awaits_silent, **options):
        options = RoundOptions(
            started=owned.opened,
            policy=replace(TRIAL, awaits_silent=awaits_silent),
            clock=world.scheduler.clock,
            timing=world.round_timing,
            tuning=world.duplicates.tuning,
            **options,
        )
        self.round = Round(owned.spec, owned.uid, world.bucket, world.bucket, options)
        world.attendance.record_opening(owned)
        world.samples.check_adopted(owned.number, owned.spec.sample)
        self.owned = owned
        self._world = world
        self._calls = Calls()
        self._refusals = Counter()
        """The invocations of each plan that found a source or an upload gone."""
        self.due = 0.0

    def is_due(self):
        """Peek, as ``RoundDriver.wait`` does, and return whether to reconcile."""
        return self._world.scheduler.now >= self.due or self.round.collection.peek()

    @property
    def delay(self):
        return max(0.0, min(self.round.collection.peek_delay, self.due - self._world.scheduler.now))

    def reconcile(self, intent=Intent.RUN):
        self._world.attendance.record_sample(self.owned.spec.sample)
        self.due = inf
        delay = 0.0
        try:
            step = self._reconcile(intent)
            delay = step.delay
        finally:
            self.due = min(self.due, self._world.scheduler.now + delay)
        return step

    def _reconcile(self, intent):
        step = self.round.reconcile(self._calls, intent)
        if step.finished is not None:
            reason = step.finished.reason
            self._world.scheduler.count(f"round ended: {reason}")
            self._world.scheduler.log(step.finished.message)
            require(reason != Reason.RUNTIME_UNAVAILABLE, "a platform's outage used up a round")
        if step.reset_retries or step.release:
            self._calls = Calls(ends=self._calls.ends)
        if not step.missing:
            return step
        ((shard, parts),) = step.missing.items()
        ended = Calls(step.digest, self._calls.ends + 1)
        self._calls = replace(ended, **self._invoke(step, shard, parts))
        return replace(step, delay=REDUCER_SECONDS)

    def _invoke(self, step, shard, parts):
        """Return the fields of ``Calls`` that describe a failure."""
        world = self._world
        missing = (parts[0].number, parts[-1].number)
        if world.scheduler.now < world.platform_returns:
            failure = RoundFailed(Reason.RUNTIME_UNAVAILABLE, "the platform is unavailable")
            return {"given_up": {shard: GivenUp(missing, failure)}}
        if self._refusals[step.digest] >= BACKOFF_LIMIT:
            failure = RoundFailed(Reason.FUNCTION_FAILED, "the shard makes no progress")
            return {"given_up": {shard: GivenUp(missing, failure)}}
        world.scheduler.before_request("invoke", is_write=True)
        build = TaskBuilder(self.round.context.keys, world.bucket, world.bucket, 60, 5.0)
        task = build(step.plan, shard, parts, step.sizing)
        result = reduce(task, AllowedOrigins((world.store.origin,)), Cancellation(), RetryPolicy())
        if failure := missing_file(result):
            return {"given_up": {shard: GivenUp(missing, failure)}}
        if result.outcome is Outcome.DONE:
            world.attendance.record_fold(self.owned.uid)
            world.duplicates.follow(task, result)
            return {}
        self._refusals[step.digest] += 1
        if result.outcome is Outcome.SOURCE_GONE:
            return {"source_gone": {shard: None}}
        return {"upload_gone": frozenset([shard])}


def observed(owned, step):
    """Return what a runner knows about its round after a reconciliation."""
    if step.finished is not None:
        end = RoundEnd.SUCCEEDED if step.finished.succeeded else RoundEnd.FAILED
        return replace(owned, end=end, is_collecting=False, message=str(step.finished.reason))
    if step.rejections is not None:
        owned = replace(owned, rejections=RoundRejections(owned.number, step.rejections))
    return replace(
        owned,
        is_collecting=owned.is_collecting and step.phase is RoundPhase.COLLECTING,
        blocked_by=step.blocker[0] if step.blocker else None,
    )

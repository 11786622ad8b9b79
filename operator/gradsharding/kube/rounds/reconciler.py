"""Reconcile one round, one step at a time."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.platforms.kubernetes_api import API_ERRORS
from gradsharding._coordinator.rounds.report import RESPONDED
from gradsharding._coordinator.rounds.rules.cleanup import remove_late
from gradsharding._coordinator.rounds.rules.manifest import no_participation
from gradsharding._coordinator.rounds.state.outcome import Attempt
from gradsharding._coordinator.rounds.state.step import Finished, Intent, RoundPhase, Step
from gradsharding._coordinator.rounds.state.timing import Cadence
from gradsharding._coordinator.rounds.state.warnings import warnings_of
from gradsharding._shared.store.wire.outages import current_outage
from gradsharding._shared.threads import in_thread
from gradsharding.api.members import Member
from gradsharding.api.spec import RoundSpec, parse_round
from gradsharding.errors import (
    GradsShardingError,
    ResourceError,
    RoundFailed,
    StoreError,
    StoreUnreachable,
)
from gradsharding.errors.reason import AnyReason, Reason
from gradsharding.errors.reason.blocker import Blocker
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code
from gradsharding.kube.rounds.events import describe_retry
from gradsharding.kube.rounds.orphans import Orphaned, is_orphan
from gradsharding.kube.rounds.rereading import has_left
from gradsharding.kube.rounds.status import (
    POINTER,
    RoundObservation,
    awaits_silent,
    blocker_in,
    collecting_since,
    find_condition,
    owner_of,
    parse_time,
)
from gradsharding.kube.runtime.driver_factory import DriverFactory, RoundIdentity
from gradsharding.kube.runtime.metrics import Metrics
from gradsharding.kube.runtime.reasons import blocking_reason
from gradsharding.kube.runtime.secrets import RotatingKeys, SecretUnusable
from gradsharding.kube.runtime.timing import OperatorTiming
from gradsharding.kube.runtime.work_queue import FIRST, store_of

log = logging.getLogger(__name__)

ReportAttempts = Callable[[RoundIdentity, Sequence[Attempt]], None]
"""Callback that receives each attempt of a round exactly once."""

MembersDue = Callable[[Mapping[str, Any]], Awaitable[list[Any] | None]]
"""Returns the members that a round has yet to take from its series. Raises Orphaned or API errors."""

CurrentRound = Callable[[Mapping[str, Any]], Awaitable[Mapping[str, Any]]]
"""Returns the watched round, or a newer version of it. Raises RoundGone or API errors."""

_STORE_ERRORS = {Reason.STORE_DENIED: "refused", Reason.STORE_UNREACHABLE: "unreachable"}
"""The label under which the metric of store errors counts each reason."""

_PLATFORM_HOLD_ADVICE = (
    "The round keeps its updates and retries. If you edit the series' template, delete this "
    "AggregationRound to apply the edit"
)


@dataclass(frozen=True, slots=True)
class Reconciliation:
    """The observed state of a round, and the seconds until its next reconciliation."""

    observed: RoundObservation
    delay: float
    is_postponed: bool = False
    """Whether the round was left as it is. ``observed`` is then no basis for a status."""


class RoundReconciler:
    """Reconcile one round. Calls take the current object, because parts of its spec can change."""

    def __init__(
        self,
        body: Mapping[str, Any],
        factory: DriverFactory,
        metrics: Metrics,
        report_attempts: ReportAttempts,
        timing: OperatorTiming,
        monotonic: Callable[[], float] = time.monotonic,
        members_due: MembersDue | None = None,
        current_round: CurrentRound | None = None,
    ) -> None:
        self.identity = identity_of(body)
        self.method = ""
        """The aggregation method; empty until the spec has been parsed."""
        self.blocker: Blocker | None = None
        """What blocked the last reconciliation, unless the round is suspended."""
        self.writer: asyncio.Task[Any] | None = None
        """The Kopf task with a pending status write, if any."""
        if self.identity.is_in_series:
            factory = replace(factory, timing=factory.timing.in_series())
        self._factory = factory
        self._metrics = metrics
        self._report_attempts = report_attempts
        self._timing = timing
        self._monotonic = monotonic
        self._members_due = members_due
        self._current_round = current_round
        self._api_failed_at: float | None = None
        """The Unix time of the API server's first failure since the last step."""
        self._last_pass = monotonic()
        self._keys = RotatingKeys()
        self._ca = ""
        self._was_open = False
        self._awaits_silent = False
        self._members: tuple[Member, ...] | None = None
        self._driver: RoundDriver | None = None
        self._lock = asyncio.Lock()
        self._spec: RoundSpec | None = None
        """The spec of the last reconciliation, if that left the round waiting for updates."""
        self._generation: int | None = None
        self._rank: float | None = None
        """The monotonic time since which the round can proceed, which orders the work queue."""
        self._callers = 0
        self._reported = 0
        self._observed: RoundObservation | None = None
        self._backoff = self._new_backoff()

    async def step(
        self, body: Mapping[str, Any], status: Mapping[str, Any], deleting: bool = False
    ) -> Reconciliation:
        """Reconcile once, given the last written ``status``.

        Errors that the user can fix are returned as the observation's ``blocker``, not raised.
        Raises RoundGone if the watch has missed the round's deletion.
        """
        if self._rank is None:
            self._rank = self._monotonic()
        rank = FIRST if deleting else self._rank
        with self._attended():
            async with self._lock, self._factory.queue.reconciliation(self.identity.store, rank):
                done = await self._reconcile(body, status, deleting)
        self.blocker = None if done.observed.suspended else done.observed.blocker
        is_waiting = done.observed.phase is RoundPhase.COLLECTING and done.delay > 0
        if is_waiting or done.observed.blocker is not None:
            self._rank = None
        return done

    @contextmanager
    def _attended(self) -> Iterator[None]:
        """Count the round as alive: a queue or a hanging store is no reason to restart Kopf."""
        self._callers += 1
        try:
            yield
        finally:
            self._callers -= 1
            self.mark_alive()

    async def _reconcile(
        self, body: Mapping[str, Any], status: Mapping[str, Any], deleting: bool
    ) -> Reconciliation:
        self._spec = None
        self._generation = body["metadata"].get("generation")
        if self._driver is not None:
            self._driver.begin_reconciliation()
        self._last_pass = self._monotonic()
        # A cleanup needs no check, because nothing undoes a deletion or an end.
        if self._current_round is not None and not deleting and not has_left(body):
            try:
                body = await self._current_round(body)
            except API_ERRORS as error:
                return self._awaiting_api(error)
            if has_left(body):
                await self.stop()
                return self._postponed("it has ended or is being deleted")
        return await self._act_on(body, status, deleting)

    async def _act_on(
        self, body: Mapping[str, Any], status: Mapping[str, Any], deleting: bool
    ) -> Reconciliation:
        try:
            spec = _parse(body)
        except ResourceError as error:
            return self._ended("", Reason.INVALID_SPEC, str(error))
        self.method = spec.aggregation.method
        self._awaits_silent = awaits_silent(body)
        if deleting:
            intent = Intent.DELETE
        elif spec.suspend:
            intent = Intent.SUSPEND
        else:
            intent = Intent.RUN
        try:
            self._members = await self._current_members(body, spec, status, intent)
        except Orphaned as error:
            return self._awaiting_series(str(error))
        except API_ERRORS as error:
            return self._awaiting_api(error)
        try:
            return await self._step(spec, status, intent)
        except RoundFailed as error:
            return self._ended(spec.digest(), error.reason, error.message)
        except (SecretUnusable, StoreError) as error:
            blocker = Blocker(blocking_reason(error), self._describe(error))
            if blocker.reason in _STORE_ERRORS:
                self._metrics.store_errors.labels(_STORE_ERRORS[blocker.reason]).inc()
            elif blocker.pauses_deadline and self._driver is not None:  # the round saw no error
                self._driver.round.collection.timer.note_outage(self._factory.clock())
            return self._blocked(spec, status, blocker, intent)

    def _describe(self, error: SecretUnusable | StoreError) -> str:
        """Name the one update or model that a collecting round cannot read, or else the error."""
        is_collecting = self._observed is None or self._observed.phase is RoundPhase.COLLECTING
        if isinstance(error, StoreUnreachable) and is_collecting and self._driver is not None:
            return self._driver.unreadable_header or str(error)
        return str(error)

    async def _current_members(
        self, body: Mapping[str, Any], spec: RoundSpec, status: Mapping[str, Any], intent: Intent
    ) -> tuple[Member, ...] | None:
        """Return the members whose updates count. Raises Orphaned. API errors propagate.

        The round's copy of its series' list lags behind after a restart or an outage. Closing
        with that copy would count the update of a removed member.
        """
        is_collecting = find_condition(status, "Planned").get("status") != "True"
        has_members = self._members is not None or spec.members is not None
        may_lag = intent is Intent.RUN and is_collecting and has_members
        # The first check also finds members that were added while no operator ran. It does not
        # rely on the status, which may come from a backup.
        may_be_orphan = not self._was_open or is_orphan(body)
        if self._members_due and intent is not Intent.DELETE and (may_lag or may_be_orphan):
            # Kopf updates ``body`` in place. Compare the list that ``spec`` has, not a newer one
            # that the series hands over during the request.
            due = await self._members_due({**body, "spec": dict(body["spec"])})
            if due is not None:
                with suppress(ResourceError):  # the series reports a list that the round rejects
                    return _parse({**body, "spec": {**body["spec"], "members": due}}).members
        return spec.members

    def _awaiting_series(self, message: str) -> Reconciliation:
        # An alert takes an operator with rounds but no reconciliations for unresponsive.
        self._metrics.passes.observe(self._monotonic() - self._last_pass)
        phase = self._observed.phase if self._observed else RoundPhase.COLLECTING
        observed = RoundObservation(phase, blocker=Blocker(Reason.AWAITING_SERIES, message))
        return Reconciliation(observed, self._backoff.after(message))

    def _awaiting_api(self, error: Exception) -> Reconciliation:
        """Postpone a round and stop its deadline, as when its Secret cannot be read."""
        if self._api_failed_at is None:
            self._api_failed_at = self._factory.clock()
        if self._driver is not None:
            self._driver.round.collection.timer.note_outage(self._api_failed_at)
        cause = getattr(error, "status", type(error).__name__)
        return self._postponed(f"cannot read it or its series ({cause})")

    def _postponed(self, cause: str) -> Reconciliation:
        """Leave a round as it is, until the API server responds or the watch has caught up."""
        log.info("postponing the round: %s", cause, extra=self.identity.log_fields)
        observed = self._observed or RoundObservation(RoundPhase.COLLECTING)
        return Reconciliation(observed, self._backoff.after(cause), is_postponed=True)

    async def _step(
        self, spec: RoundSpec, status: Mapping[str, Any], intent: Intent
    ) -> Reconciliation:
        previous = self._driver
        try:
            driver = await self._open(spec, intent)
        except GradsShardingError:
            # Count the reconciliation even though it never reached the store.
            self._metrics.passes.observe(self._monotonic() - self._last_pass)
            raise
        earlier = blocker_in(status)
        if driver is not previous and earlier is not None and earlier.pauses_deadline:
            driver.round.collection.timer.note_earlier_outage()
        if driver is not previous and self._api_failed_at is not None:
            driver.round.collection.timer.note_outage(self._api_failed_at)
        self._api_failed_at = None
        if intent is Intent.RUN:
            now = self._factory.clock()
            driver.round.collection.started = collecting_since(status, self.identity.created, now)
        started = self._monotonic()
        while True:
            with self._metrics.passes.time():
                step = await step_unless_unreachable(driver, intent, self._timing.outage)
            observed = self._observe(step, driver, intent)
            if (
                step.delay
                or step.finished
                or self._monotonic() - started > self._timing.chain
                or self._has_progressed(observed)
            ):
                break
        self._observed = observed
        self._spec = None if step.until is None else spec
        self._backoff = self._new_backoff()
        return Reconciliation(observed, step.delay)

    async def check_exists(self, body: Mapping[str, Any]) -> None:
        """Raise RoundGone if the watch has missed the round's deletion."""
        if self._current_round is not None:
            with suppress(*API_ERRORS):
                await self._current_round(body)

    async def remove_late(self, body: Mapping[str, Any], keep_outcomes: bool) -> int:
        """Remove objects written after the round ended and return their count.

        Raises SecretUnusable, EndpointRefused, RoundFailed or StoreError.
        """
        spec = _parse(body)
        async with self._lock:
            context = (await self._open(spec, Intent.DELETE)).round.context
            return await in_thread(lambda: remove_late(context.output, context.keys, keep_outcomes))

    @property
    def is_writing(self) -> bool:
        """Whether a live task is writing the status."""
        return self.writer is not None and not self.writer.done()

    def mark_alive(self) -> None:
        """Record liveness for a round that needs no reconciliation."""
        self._last_pass = self._monotonic()

    async def wait(self, seconds: float) -> None:
        """Wait for ``seconds``, or until ``has_finished_calls``."""
        with self._attended():
            if self._driver is None:
                await asyncio.sleep(seconds)
                return
            while seconds > 0 and self._driver is not None and not self.has_finished_calls:
                pause = min(seconds, self._timing.secret_check)
                seconds -= pause
                await self._driver.wait(pause)
                if not await self._adopt_secrets():
                    self._wake()

    async def _adopt_secrets(self) -> bool:
        """Give a waiting round rotated keys. Returns False if its Secrets need a reconciliation."""
        if self._spec is None:
            return True
        try:
            ca = await self._factory.read_secrets(
                self._spec, self.identity.namespace, self._keys, self._timing.secret_age
            )
        except SecretUnusable:
            return False
        return ca == self._ca

    def note(self, body: Mapping[str, Any]) -> None:
        """End ``wait`` if the spec has changed since the last reconciliation."""
        if body["metadata"].get("generation") != self._generation:
            self._wake()

    def _wake(self) -> None:
        if self._driver is not None:
            self._driver.dispatcher.changed.set()

    async def stop(self) -> None:
        """Cancel all invocations without changing the stored state."""
        if self._driver is not None:
            await self._driver.stop()

    def release(self) -> None:
        """Release a finished round's headers and connections, but keep its credentials.

        The check for late writes reopens the store.
        """
        self._driver = self._observed = None

    @property
    def has_finished_calls(self) -> bool:
        """Whether invocations, updates or the spec have changed since the last reconciliation."""
        return self._driver is not None and self._driver.dispatcher.changed.is_set()

    @property
    def reconcile_age(self) -> float:
        """Seconds for which no task has reconciled the round, or waited to do so."""
        return 0.0 if self._callers else self._monotonic() - self._last_pass

    @property
    def is_blocked_by_silence(self) -> bool:
        """Whether silent sites keep the round waiting past a deadline."""
        blocker = self._observed.blocker if self._observed else None
        return blocker is not None and blocker.reason is Reason.MEMBERS_SILENT

    @property
    def active(self) -> int:
        """Number of invocations in flight."""
        return len(self._driver.dispatcher.snapshot().running) if self._driver is not None else 0

    async def _open(self, spec: RoundSpec, intent: Intent) -> RoundDriver:
        """Read the Secrets, validate the endpoint and return the driver, rebuilt for a new CA."""
        factory = self._factory
        try:
            ca = await factory.read_secrets(spec, self.identity.namespace, self._keys)
        except SecretUnusable:
            if intent is not Intent.DELETE or not self._was_open:
                raise
            # Deleting a namespace removes its Secrets first; use the last known credentials.
            ca = self._ca
        await factory.check(spec)
        if self._driver is not None and ca == self._ca:
            return self._driver
        if self._driver is not None:
            await self._driver.stop()
            await self._driver.settle()
        # Use a thread, because resolving ambient credentials can make network requests.
        is_over = intent is Intent.DELETE
        self._driver = await in_thread(
            lambda: factory.driver(
                spec,
                self.identity,
                self._keys,
                ca,
                is_over,
                lambda: self._members,
                lambda: self._awaits_silent,
            )
        )
        self._ca = ca
        self._reported = 0
        self._was_open = True
        return self._driver

    def _observe(self, step: Step, driver: RoundDriver, intent: Intent) -> RoundObservation:
        calls = driver.dispatcher.snapshot()
        self._metrics.attempts(calls.attempts[self._reported :], self.method)
        self._report_attempts(self.identity, calls.attempts[self._reported :])
        self._reported = len(calls.attempts)
        blocker: Blocker | None = None
        message = step.message or _measuring_message(step.plan)
        if step.phase is not RoundPhase.ENDING and calls.running:
            last = calls.attempts[-1] if calls.attempts else None
            if last is not None and step.plan and last.revision == step.plan.revision:
                message = describe_retry(last) or message
            wait = driver.dispatcher.platform_wait
            blocker = wait.blocker
            if wait.note is not None:
                message = wait.note
        if blocker is None and step.blocker is not None:
            blocker = step.blocker
            if step.phase is not RoundPhase.COLLECTING:
                blocker = Blocker(blocker.reason, f"{blocker.message}. {_PLATFORM_HOLD_ADVICE}")
        if driver.dispatcher.store_error is not None and not calls.running:
            blocker = Blocker(Reason.STORE_DENIED, str(driver.dispatcher.store_error))
        return RoundObservation(
            phase=step.phase,
            counts=step.counts,
            message=message,
            revision=step.plan.revision if step.plan else None,
            digest=step.digest or (step.plan.digest if step.plan else ""),
            active=len(calls.running),
            retried=sum(attempt.outcome not in RESPONDED for attempt in calls.attempts),
            suspended=intent is Intent.SUSPEND,
            blocker=blocker,
            finished=step.finished,
            warnings=warnings_of(step.plan) if step.plan else step.warnings,
            rejection=step.rejection or _rejection(step),
            awaited=step.awaited,
            rejections=step.rejections or (),
            # This lets a series open its next round early. A single round has no use for it.
            committed=step.committed if self.identity.is_in_series else None,
        )

    def _has_progressed(self, observed: RoundObservation) -> bool:
        """Whether a new phase or plan revision should be written before the next step.

        Two transient states are skipped, because the next step reports more about them.
        """
        if observed.committed is not None:
            return True  # its series need not wait for the cleanup
        if observed.phase is RoundPhase.ENDING or (
            observed.phase is RoundPhase.REDUCING and observed.revision is None
        ):
            return False
        last = self._observed
        return last is None or (observed.phase, observed.revision) != (last.phase, last.revision)

    def _new_backoff(self) -> Cadence:
        return Cadence(self._timing.error_retry, self._timing.error_retry_max)

    def _ended(
        self, digest: str, reason: AnyReason, message: str, phase: RoundPhase = RoundPhase.ENDING
    ) -> Reconciliation:
        """Report a failure that has no outcome in the store."""
        participation = no_participation(self.identity.uid, digest)
        return Reconciliation(
            RoundObservation(phase, finished=Finished(False, reason, message, participation)), 0.0
        )

    def _blocked(
        self, spec: RoundSpec, status: Mapping[str, Any], blocker: Blocker, intent: Intent
    ) -> Reconciliation:
        """Report a recoverable error and schedule a retry.

        Only the active deadline ends a round whose store is unavailable, and never one that is
        already decided, because its output may exist.
        """
        limit = spec.active_deadline_seconds
        phase = self._observed.phase if self._observed else RoundPhase.COLLECTING
        shards = status.get("shards", {"succeeded": 0, "total": 1})
        is_decided = (
            phase in (RoundPhase.COMPLETING, RoundPhase.ENDING)
            or shards["succeeded"] == shards["total"]
        )
        if (
            limit is not None
            and not is_decided
            and self._factory.clock() > self.identity.created + limit
            and intent is not Intent.DELETE
        ):
            message = (
                f"the round exceeded spec.activeDeadlineSeconds ({limit} s); last error: "
                f"{blocker.message}"
            )
            return self._ended(spec.digest(), Reason.DEADLINE_EXCEEDED, message, phase)
        return Reconciliation(
            RoundObservation(
                phase,
                active=self.active,
                suspended=intent is Intent.SUSPEND,
                blocker=blocker,
            ),
            self._backoff.after(blocker),
        )


async def step_unless_unreachable(
    driver: RoundDriver,
    intent: Intent,
    interval: float,
    outage: Callable[[str], str] = current_outage,
) -> Step:
    """Reconcile once, but raise StoreUnreachable as soon as the store is known to be down.

    A silent store takes minutes to time out, and the status has to report it sooner. The
    reconciliation continues in its thread, and the next one waits for it.
    """
    task = asyncio.ensure_future(driver.step(intent))
    try:
        while not (await asyncio.wait([task], timeout=interval))[0]:
            if driver.is_reconciling and (message := outage(driver.round.context.output.origin)):
                raise StoreUnreachable(message)
        return task.result()[0]
    finally:
        if task.cancel():
            await asyncio.wait([task])


def _measuring_message(plan: Plan | None) -> str:
    """Describe the measuring phase, during which shards write no output."""
    if plan is None or plan.measuring is None:
        return ""
    return f"{plan.measuring.does} {len(plan.sources)} updates first; then they are combined"


def _rejection(step: Step) -> str:
    """Describe an update that was excluded or rejected, or return an empty string."""
    if step.finished is not None:
        document = step.finished.document
        rows = [*document.get("excluded", ()), *document.get("rejected", ())]
        reasons = [(row["key"], row["reason"]) for row in rows]
    else:
        left_out = [*step.plan.excluded, *step.plan.rejected] if step.plan else []
        reasons = [(update.key, update.reason) for update in left_out]
    for key, reason in reasons:
        if rejection_code(reason) is not RejectionCode.SAT_OUT:
            return f"{key!r}: {reason}"
    return ""


def identity_of(body: Mapping[str, Any]) -> RoundIdentity:
    """Extract a round's identity from its Kubernetes object."""
    meta = body["metadata"]
    owner = {
        "apiVersion": body["apiVersion"],
        "kind": body["kind"],
        "name": meta["name"],
        "uid": meta["uid"],
        "controller": False,
        "blockOwnerDeletion": False,
    }
    created = parse_time(meta["creationTimestamp"])
    has_pointer = POINTER in meta.get("annotations", {})
    is_in_series = owner_of(body) is not None
    return RoundIdentity(
        meta["namespace"],
        meta["name"],
        meta["uid"],
        created,
        owner,
        has_pointer,
        is_in_series,
        store_of(body["spec"]),
    )


def _parse(body: Mapping[str, Any]) -> RoundSpec:
    """Parse the object's spec. Raises ResourceError."""
    return parse_round({key: body[key] for key in ("apiVersion", "kind", "metadata", "spec")})

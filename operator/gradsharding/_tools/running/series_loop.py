"""Run a series in this process, as a loop around the step that the operator takes too.

This module adds what the operator gets from Kubernetes: it runs the round, counts its attempts, and
follows edits of the spec. The attempts are kept in memory and the progress in the store, so a new
run resumes the series, and gives a failed round all its attempts again.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial

from gradsharding._coordinator.execution.store_retries import (
    Sleep,
    longest_outage,
    retry_until_reachable,
)
from gradsharding._coordinator.rounds.state.rejections import RoundRejections
from gradsharding._coordinator.rounds.state.step import Finished, RoundPhase, Step
from gradsharding._coordinator.rounds.state.timing import SpinGuard
from gradsharding._coordinator.series.actions import OwnedRound
from gradsharding._coordinator.series.housekeeping.maintenance import SeriesStanding
from gradsharding._coordinator.series.progress import RoundEnd, SeriesProgress
from gradsharding._coordinator.series.round_cleanup import RoundCleanup
from gradsharding._coordinator.series.session import SeriesBlocked, SeriesSession
from gradsharding._coordinator.series.stepping.position import SeriesPosition
from gradsharding._coordinator.series.stepping.step import (
    Decision,
    DeleteRound,
    SeriesStepper,
    StartRound,
)
from gradsharding._shared.store import Bucket
from gradsharding._shared.threads import in_thread
from gradsharding._tools.running.series_messages import SeriesMessages
from gradsharding._tools.session.results import ResultLog, RoundResult, round_result
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding.api.pointer import Pointer
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ResourceError, RoundFailed, StoreError, StoreNotWritable
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code

RunRound = Callable[[RoundSpec, Collection[str], Callable[[Step], None]], Awaitable[Finished]]
"""Runs one round, given the ETags of unusable updates and a callback for each reconciliation."""

ServeSites = Callable[[Pointer, Bucket], Awaitable[None]]
"""Has a trial's sites train and score as a pointer asks, given the bucket of their updates."""

POLL_SECONDS = 0.5
"""Interval at which a series rereads its file. It costs no request."""

_SETTLE_POLLS = 10
"""Limits the wait for an edit, so that a file that keeps changing cannot stall the series."""

_ERROR_RETRY_SECONDS = 5.0

_EXIT_CLEANUP_SECONDS = 5.0
"""Limits the cleanup when a run is stopped, so that a hanging store cannot delay Ctrl-C."""

_SUSPENDED = "spec.suspend is true: set it to false to start the series"
_PLATFORM_HOLD_ADVICE = (
    "The round keeps its updates and retries. If you edit spec.template, restart this run"
)


@dataclass(frozen=True, slots=True)
class SeriesEnd:
    """The final progress, the attempts of this run, and the one that stopped it, if any."""

    progress: SeriesProgress
    rounds: tuple[RoundResult, ...]
    failure: RoundResult | None
    standing: SeriesStanding
    position: SeriesPosition


class SeriesRun:
    """Runs the remaining rounds of a series.

    ``notify`` receives status messages, and ``on_round`` the result of each attempt. ``file``
    supplies edits of the spec. ``serve_sites`` is awaited before each attempt collects its updates,
    when the series waits for its sites outside a round, and at the end. Without ``awaits_store``,
    an outage of some minutes ends the run. Without ``keeps_manifests``, the final results omit
    each round's manifest and participants, which take gigabytes in a large series.
    """

    def __init__(
        self,
        session: SeriesSession,
        run_round: RunRound,
        notify: Callable[[str], None],
        on_round: Callable[[RoundResult], None] = lambda _result: None,
        sleep: Sleep = asyncio.sleep,
        file: SeriesFile | None = None,
        serve_sites: Callable[[Pointer], Awaitable[None]] | None = None,
        *,
        awaits_store: bool = False,
        keeps_manifests: bool = True,
    ) -> None:
        self.round_number = session.series.first_round
        """The number of the round that is running, or else of the latest one."""
        self.opened = 0.0
        """The Unix time at which this run opened its attempt at that round."""
        self.may_discard_failure = False
        """Whether that attempt has yet to discard the failure that it was started to replace."""
        self.series = session.series
        """The spec, with the edits so far."""
        self._session = session
        self._run_round = run_round
        self._awaits_store = awaits_store
        self._keeps_manifests = keeps_manifests
        self._file = file
        self._serve_sites = serve_sites
        self._served: Pointer | None = None
        self._notify = notify
        self._on_round = on_round
        self._sleep = sleep
        self._stepper = SeriesStepper(session, in_process=True)
        self._cleanup = RoundCleanup(session)
        self._messages = SeriesMessages(notify)
        self._round: OwnedRound | None = None
        self._attempt: asyncio.Task[RoundResult] | None = None
        self._recorded = (-1, 1)
        self._deadline: float | None = None
        """The running round's deadline, as of the last step that it asked for."""
        self._changed = asyncio.Event()
        """Set when the running round has news for the next step."""
        self._is_failing = False

    @property
    def outage_seconds(self) -> float:
        """The least time for which an unreachable store is retried."""
        if not self._awaits_store:
            return 0.0
        return longest_outage(self.series.round(self.series.first_round, None))

    async def run(self, check_platform: Callable[[], Awaitable[None]] | None = None) -> SeriesEnd:
        """Run until the series ends or a round stops it. Cancellation leaves it resumable.

        Once the store has responded, outages are retried as they are within a round. Raises
        StoreError, ResourceError, and RoundFailed if the platform is unusable.
        """
        session = self._session
        if self.series.suspend:
            raise ResourceError(_SUSPENDED)
        await asyncio.to_thread(session.check_discards, self.series)
        await asyncio.to_thread(session.read_pointer)
        if check_platform is not None:
            await self._require_platform(check_platform)
        with closing(ResultLog(self._keeps_manifests)) as results:
            try:
                position = await self._loop(results)
            finally:
                await self._forget_round()
                await self._clean_up_at_exit()
            rounds = results.read()
        failure = None if session.progress.current is None else rounds[-1]
        standing = session.standing or SeriesStanding()
        return SeriesEnd(session.progress, rounds, failure, standing, position)

    async def _clean_up_at_exit(self) -> None:
        """Try to clean up a round whose successor was never announced. A resumed run does too."""
        if self._cleanup.is_pending:
            with suppress(StoreError, TimeoutError):
                async with asyncio.timeout(_EXIT_CLEANUP_SECONDS):
                    await in_thread(self._cleanup.finish_pending)

    async def _require_platform(self, check: Callable[[], Awaitable[None]]) -> None:
        """Raise the error of an unusable platform before sites train, unless no round is left."""
        try:
            await check()
        except RoundFailed, ResourceError:
            progress = await asyncio.to_thread(self._session.observe, [])
            if progress.current is not None:
                raise

    async def _loop(self, results: ResultLog) -> SeriesPosition:
        lost_writes = SpinGuard(immediate=2)
        # No retry limit bounds a round that succeeds without its manifest appearing.
        reruns = SpinGuard(immediate=1)
        while True:
            self._changed.clear()
            if self._attempt is not None and self._attempt.done():
                self._record(self._attempt.result(), results)
                # A member that is being removed must get no URL for the new model.
                await self._await_edit()
            decision = await self._step()
            position = decision.position
            if position is not None:
                assert position.number is not None
                self._recorded = (position.number, position.tries)
                self._messages.show(self.series, position)
                if self._attempt is None:  # the pointer is written, and no round has started yet
                    await self._retry(partial(asyncio.to_thread, self._cleanup.catch_up))
                if position.ended is not None and not decision.is_housekeeping:
                    if await self._await_edit():  # the final pruning can take long
                        continue
                    await self._serve(self._session.pointer.stored)
                    return position
            pause = lost_writes.delay(0.0, progressed=position is not None or decision.delay > 0)
            match decision.command:
                case StartRound() as start:
                    self._start(start, results.mean_seconds)
                    await self._wait(decision.delay)
                case DeleteRound(round_):
                    await self._forget_round()
                    pause = reruns.delay(0.0, progressed=round_.end is not RoundEnd.SUCCEEDED)
                case None if decision.is_housekeeping:
                    await self._apply_edit()
                case None if self._attempt is None and self._has_unserved_pointer():
                    await self._serve(self._session.pointer.stored)
                    self._session.request_renewal()
                case None:
                    await self._wait(decision.delay)
            if pause:
                await self._sleep(pause)

    def _has_unserved_pointer(self) -> bool:
        return self._serve_sites is not None and self._session.pointer.stored != self._served

    async def _serve(self, pointer: Pointer | None) -> None:
        self._served = pointer
        if self._serve_sites is not None and pointer is not None:
            await self._retry(partial(self._serve_sites, pointer))

    async def _step(self) -> Decision:
        async def step() -> Decision:
            rounds = {} if self._round is None else {self._round.number: self._round}
            try:
                return await asyncio.to_thread(
                    self._stepper.step, self.series, rounds, self._recorded
                )
            except StoreNotWritable:
                await self._apply_edit()  # it may set the retention that frees the store
                raise

        try:
            decision = await self._retry(step)
        except (StoreError, ResourceError) as error:
            if self._attempt is None:
                raise
            self._warn_once(error)  # the round itself may still succeed
            return Decision(None, _ERROR_RETRY_SECONDS)
        self._is_failing = False
        return decision

    def _warn_once(self, error: Exception) -> None:
        is_refusal = isinstance(error, SeriesBlocked) and error.reason is Reason.INVALID_SPEC
        if is_refusal and not self._is_failing:
            self._notify(
                f"warning: {Reason.INVALID_SPEC}: the series stops after this round: {error}"
            )
        elif not self._is_failing:
            task = "renew the members' access or update the pointer"
            self._notify(f"warning: cannot {task}, retrying: {error}")
        self._is_failing = True

    async def _wait(self, seconds: float) -> None:
        """Poll until the next step is due, the round has news or the file changes."""
        while seconds > 0:
            pause = min(seconds, POLL_SECONDS)
            seconds -= pause
            if self._attempt is None:
                await self._sleep(pause)
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause):
                        await self._changed.wait()
            if await self._apply_edit() or self._changed.is_set():
                return
            if self._is_failing:
                continue
            rejections = None if self._round is None else self._round.rejections
            try:
                if await asyncio.to_thread(self._stepper.poll, rejections) is None:
                    return
            except (StoreError, ResourceError) as error:
                self._warn_once(error)
                return  # the step tries again

    def _start(self, start: StartRound, mean_seconds: float | None) -> None:
        assert start.round.opened is not None
        pointer = self._session.pointer.stored
        self.round_number = start.round.number
        self.opened = start.round.opened
        self.may_discard_failure = start.is_repeated
        self._round = start.round
        self._deadline = None if pointer is None else pointer.deadline
        self._messages.started(self.series, self.round_number, mean_seconds)
        self._attempt = asyncio.create_task(self._run_attempt(start, pointer))
        self._attempt.add_done_callback(lambda _attempt: self._changed.set())

    async def _run_attempt(self, start: StartRound, pointer: Pointer | None) -> RoundResult:
        started = time.monotonic()
        await self._serve(pointer)
        run_round = partial(self._run_round, start.spec, start.unusable, self._watch)
        # A round that waits for the store itself also remembers how long that took.
        finished = await (run_round() if self._awaits_store else self._retry(run_round))
        if finished.reason is Reason.SUCCEEDED:
            self._cleanup.defer(start.spec)
        return round_result(start.spec, finished, time.monotonic() - started, start.round.number)

    def _watch(self, step: Step) -> None:
        """Follow the running round, and ask for a step if the pointer or the position changes."""
        round_ = self._round
        assert round_ is not None
        self.may_discard_failure = False
        if step.rejections is not None:
            known = () if round_.rejections is None else round_.rejections.updates
            for update in step.rejections:
                is_notice = rejection_code(update.cause) is RejectionCode.SAT_OUT
                if update not in known and not is_notice:
                    self._notify(f"round {round_.number} rejects {update.key!r}: {update.cause}")
            round_ = replace(round_, rejections=RoundRejections(round_.number, step.rejections))
        reason, cause = step.blocker or (None, "")
        is_silent = reason is Reason.MEMBERS_SILENT
        if reason is not round_.blocked_by or (is_silent and step.deadline != self._deadline):
            message = cause
            if reason and step.phase is not RoundPhase.COLLECTING:
                message = f"{cause}. {_PLATFORM_HOLD_ADVICE}"
            round_ = replace(round_, blocked_by=reason, message=message)
            self._changed.set()
        if step.deadline not in (None, self._deadline):
            self._deadline = step.deadline
            self._changed.set()
        if round_.is_collecting and step.phase is not RoundPhase.COLLECTING:
            round_ = replace(round_, is_collecting=False)
            self._changed.set()
        if step.counts.shards_reported:
            round_ = replace(round_, has_finished_shards=True)
        self._round = round_

    def _record(self, result: RoundResult, results: ResultLog) -> None:
        assert self._round is not None
        end = RoundEnd.SUCCEEDED if result.succeeded else RoundEnd.FAILED
        self._round = replace(self._round, end=end, is_collecting=False)
        self._attempt = None
        results.add(result)
        self._messages.ended(result, self.series.tries - self._round.tries)
        self._on_round(result)

    async def _forget_round(self) -> None:
        if self._attempt is not None:
            self._attempt.cancel()
            await asyncio.gather(self._attempt, return_exceptions=True)
        self._attempt = None
        self._round = None

    async def _apply_edit(self) -> bool:
        """Reread the file, and return whether the spec has changed."""
        if self._file is None:
            return False
        await asyncio.to_thread(self._file.reread)
        has_changed = self._file.series is not self.series
        self.series = self._file.series
        return has_changed

    async def _await_edit(self) -> bool:
        """Like ``_apply_edit``, but wait for an edit that was saved a moment ago to settle."""
        for _ in range(_SETTLE_POLLS):
            if await self._apply_edit():
                return True
            if self._file is None or self._file.is_settled:
                break
            await self._sleep(POLL_SECONDS)
        return False

    async def _retry[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Retry an operation with backoff while the store is unreachable, full or read-only."""

        def report(error: StoreError) -> None:
            self._notify(f"waiting for the store: {error}")

        return await retry_until_reachable(
            operation, sleep=self._sleep, tell=report, seconds=self.outage_seconds
        )

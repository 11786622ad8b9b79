"""Drive a series in this process with the state machine that the operator uses.

``next_action`` decides what comes next, and ``SeriesSession`` does the work in the store, in
threads. This module adds what the operator gets from Kubernetes: it runs the round, counts its
attempts, and follows edits of the spec. The attempts are kept in memory and the progress in the
store, so a new run resumes the series, and gives a failed round all its attempts again.

Two tasks accompany a round. One publishes a changed deadline, and Aggregating as soon as the round
stops collecting. The other applies edits and renews the members' access; a store error there does
not fail the round.
The invariants are:

- The tasks end before the next round starts. After a round, the renewing task is awaited and not
  cancelled, since its thread would keep running and could undo a later edit.
- An edit is applied before the pointer names a new model, so a removed member gets no URL for it.
- A round that has a plan is not published as collecting again, because it accepts no more updates.
- A round that waits for expired members is published without a deadline, and is not run yet.
- A suspension lets the running round end, and holds the next one.
- A round is cancelled only after the store has recorded that it is abandoned.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

from gradsharding.api.pointer import SeriesState
from gradsharding.api.restarts import Restart
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec, cli_uid
from gradsharding.documents.manifest import Manifest
from gradsharding.errors import ResourceError, StoreError, StoreUnreachable
from gradsharding.execution.store_retries import Sleep, retry_until_reachable
from gradsharding.planning.inputs.metrics import format_metrics
from gradsharding.reason import Reason
from gradsharding.rounds.collection.membership import describe_members
from gradsharding.rounds.results import is_planned
from gradsharding.rounds.state.deadline import CollectionTime, read_collection_time
from gradsharding.rounds.state.keys import Keys
from gradsharding.rounds.state.rejections import RoundRejections
from gradsharding.rounds.state.step import Finished, RoundPhase, Step
from gradsharding.rounds.state.timing import SpinGuard
from gradsharding.sdk.session.results import ResultLog, RoundResult, round_result
from gradsharding.sdk.session.series_file import SeriesFile
from gradsharding.series.actions import (
    Abandon,
    CreateRound,
    Fail,
    Finish,
    Hold,
    OwnedRound,
    RetryRound,
    Wait,
    next_action,
)
from gradsharding.series.maintenance import SeriesSummary
from gradsharding.series.progress import RoundEnd, SeriesProgress
from gradsharding.series.session import SeriesSession

T = TypeVar("T")

RunRound = Callable[[RoundSpec, Collection[str], Callable[[Step], None]], Awaitable[Finished]]
"""Runs one round, given the ETags of unusable updates and a callback for each reconciliation."""

POLL_SECONDS = 0.5
"""Interval at which a series rereads its file. It costs no request."""

_SETTLE_POLLS = 10
"""Limits the wait for an edit, so that a file that keeps changing cannot stall the series."""

_ACCESS_RETRY_SECONDS = 5.0

_HOLD_POLLS = 20
"""A series that is held looks at the store again after this many polls, as that costs requests."""

_SUSPENDED = "spec.suspend is true: set it to false to start the series"


@dataclass(frozen=True, slots=True)
class SeriesEnd:
    """The final progress, the attempts of this run, and the one that stopped it, if any."""

    progress: SeriesProgress
    rounds: tuple[RoundResult, ...]
    failure: RoundResult | None
    summary: SeriesSummary


class SeriesRun:
    """Runs the remaining rounds of a series.

    ``notify`` receives status messages, and ``on_round`` the result of each attempt. ``file``
    supplies edits of the spec.
    """

    def __init__(
        self,
        session: SeriesSession,
        run_round: RunRound,
        notify: Callable[[str], None],
        on_round: Callable[[RoundResult], None] = lambda _result: None,
        sleep: Sleep = asyncio.sleep,
        file: SeriesFile | None = None,
    ) -> None:
        self.round_number = session.series.first_round
        """The number of the round that is running, or else of the latest one."""
        self.opened = 0.0
        """The Unix time at which this run opened its attempt at that round."""
        self.series = session.series
        """The spec, with the edits so far."""
        self._session = session
        self._run_round = run_round
        self._file = file
        self._notify = notify
        self._on_round = on_round
        self._sleep = sleep
        self._hold_message = ""
        self._announced_restart: Restart | None = None
        if file is not None:
            file.check_discards = session.check_discards

    async def run(self) -> SeriesEnd:
        """Run until the series ends or a round stops it. Cancellation leaves it resumable.

        Once the store has responded, outages are retried as they are within a round. Raises
        StoreError, ResourceError, and RoundFailed if the platform is unusable.
        """
        if self.series.suspend:
            raise ResourceError(_SUSPENDED)
        await asyncio.to_thread(self._session.check_discards, self.series)
        with closing(ResultLog()) as results:
            while True:
                await self._run(results)
                await self._publish(*self._session.final_state())
                if (stop := self._session.progress.stop) is not None:
                    self._notify(stop.describe())
                ended = self.series
                await self._await_evaluations()
                if self._is_reopened(ended):
                    continue
                summary = await self._maintain()
                await self._await_edit()  # the final pruning can take long
                await self._call_store(self._session.renew_access)
                if not self._is_reopened(ended):
                    break
            rounds = results.read()
        progress = self._session.progress
        failure = None if progress.current is None else rounds[-1]
        return SeriesEnd(progress, rounds, failure, summary)

    def _is_reopened(self, ended: SeriesSpec) -> bool:
        """Return whether an edit since the series ended may have given it more to do."""
        if self._session.has_new_discards:
            return True
        if self._session.progress.current is not None:  # it has failed
            return False
        return self.series.last_round > ended.last_round or self.series.best != ended.best

    async def _run(self, results: ResultLog) -> None:
        """Run rounds until none is left, or a failed one stops the series."""
        session = self._session
        await asyncio.to_thread(session.read_pointer)
        progress = await asyncio.to_thread(session.refresh)
        self._announce_restart()
        _, self.round_number = session.final_state()
        # The operator keeps these two in Kubernetes. Here they last for one run, so running the
        # series again gives a failed round a full set of attempts.
        owned: dict[int, OwnedRound] = {}
        recorded = (-1, 1)
        guard = SpinGuard(immediate=1)
        while True:
            match next_action(self.series, progress, owned, recorded):
                case CreateRound(number, tries):
                    spec = await self._call_store(partial(session.start_round, resume=True))
                    if await self._await_members(number, tries, spec):
                        # The wait may have been long, so the spec and the progress may be outdated.
                        progress = await self._refresh()
                        continue
                    owned = {number: OwnedRound(number, cli_uid(spec), tries, None)}
                case Wait(running):
                    result = await self._attempt(running, spec, results)
                    if result is None:
                        progress = await self._refresh()
                        continue
                    end = RoundEnd.SUCCEEDED if result.succeeded else RoundEnd.FAILED
                    owned = {running.number: replace(running, end=end)}
                    # A member that is being removed must get no URL for the new model.
                    await self._await_edit()
                    progress = await self._refresh()
                    # No retry limit bounds a round that succeeds without its manifest appearing.
                    advanced = progress.current != running.number or not result.succeeded
                    if pause := guard.delay(0.0, advanced):
                        await self._sleep(pause)
                case RetryRound(failed, tries):
                    owned = {}
                    recorded = (failed.number, tries)
                case Abandon():
                    owned = {}  # its attempt has been cancelled
                case Hold() as hold:
                    await self._hold(hold)
                    progress = await self._refresh()
                case Fail() | Finish():
                    return

    async def _refresh(self) -> SeriesProgress:
        progress = await self._call_store(self._session.refresh)
        self._announce_restart()
        return progress

    def _announce_restart(self) -> None:
        """Say once that the series has gone back, unless a later round has already succeeded."""
        restart = self._session.series.restarts.latest
        if restart is None or restart == self._announced_restart:
            return
        self._announced_restart = restart
        last = self._session.progress.last_successful_round
        if last is None or last < restart.round:
            self._notify(restart.describe())

    async def _hold(self, hold: Hold) -> None:
        """Serve the members for a while, or until the file changes."""
        session = self._session
        message = f"paused: round {hold.number} will not start while spec.suspend is true"
        if hold.cause is not None:
            message = f"warning: {Reason.MODEL_MISSING}: {hold.cause}"
        await self._call_store(session.publish_best)
        await self._maintain()
        if message != self._hold_message:
            self._notify(message)
            self._hold_message = message
        held = self.series
        for _ in range(_HOLD_POLLS):
            await self._call_store(session.renew_access)
            await self._sleep(POLL_SECONDS)
            await self._apply_edit()
            if self.series is not held:
                return

    async def _await_members(self, number: int, tries: int, spec: RoundSpec) -> bool:
        """Wait while too many invitations have expired for a round. Returns whether it waited."""
        session = self._session
        await self._call_store(session.renew_access)
        if session.shortage(number, spec) is None:
            return False
        keys = Keys(spec.output.key, cli_uid(spec))
        if await self._call_store(partial(is_planned, session.output, keys)):
            return False  # it needs no more updates
        self.round_number = number
        await self._publish(SeriesState.COLLECTING, number, None, tries, spec)
        await self._maintain()
        announced = None
        waiting = self.series
        while self.series is waiting and (shortage := session.shortage(number, spec)) is not None:
            if shortage != announced:
                self._notify(shortage)
                announced = shortage
            await self._sleep(POLL_SECONDS)
            await self._apply_edit()
            await self._call_store(session.renew_access)
        return True

    async def _await_evaluations(self) -> None:
        """Wait until the last evaluations are frozen and publish the best, unless reopened."""
        session = self._session
        ended = self.series
        goal = self.series.evaluation
        state, number = session.final_state()
        if goal is None or state is not SeriesState.FINISHED:
            return
        announced: tuple[str, ...] = ()
        while True:
            await self._call_store(session.renew_access)
            if (awaited := session.awaited_evaluations) is None:
                break
            if awaited and awaited != announced:
                limit = _format_duration(goal.deadline_seconds)
                names = describe_members(awaited)
                announced = awaited
                self._notify(f"waiting for the evaluation of {names}, for at most {limit} in all")
            await self._sleep(POLL_SECONDS)
            await self._apply_edit()
            if self._is_reopened(ended):
                return
        await self._publish(state, number)

    async def _maintain(self) -> SeriesSummary:
        """Apply retention, and report a new best round and new warnings."""
        old = self._session.summary or SeriesSummary()
        new = await asyncio.to_thread(self._session.maintain)
        goal = self.series.best
        best = new.best
        if goal is not None and best is not None and best != old.best:
            value = best.describe(goal.metric)
            self._notify(f"best so far: {value} {best.source}, for the model {best.model}")
        for warning in new.warnings:
            if warning not in old.warnings:
                self._notify(f"warning: {warning.code}: {warning.message}")
        return new

    async def _attempt(
        self, running: OwnedRound, spec: RoundSpec, results: ResultLog
    ) -> RoundResult | None:
        """Run the current round once. Returns None if it is abandoned."""
        number = self.round_number = running.number
        last = self.series.last_round
        mean = results.mean_seconds
        estimate = (
            "" if mean is None else f", about {_format_duration((last - number + 1) * mean)} left"
        )
        self._notify(f"round {number} of {last}{estimate}")
        keys = Keys(spec.output.key, running.uid)
        output = self._session.output
        self.opened = time.time()
        deadline = None
        # A round that already has a plan accepts no more updates.
        if not await self._call_store(partial(is_planned, output, keys)):
            stored = await self._call_store(partial(read_collection_time, output, keys))
            collection = stored or CollectionTime(self.opened)
            deadline = collection.deadline(spec.updates.deadline_seconds)
            await self._publish(SeriesState.COLLECTING, number, deadline, running.tries, spec)
        await self._maintain()
        started = time.time()
        finished = await self._run_and_serve(running, spec, deadline)
        if finished is None:
            return None
        result = round_result(spec, finished, time.time() - started, number)
        results.add(result)
        if result.succeeded and result.metrics:
            shares = Manifest(result.manifest).partial_coverage
            metrics = format_metrics(result.metrics, shares, result.member_coverage)
            self._notify(f"round {number}: clients reported {metrics}")
        if not result.succeeded:
            left = self.series.tries - running.tries
            noun = "attempt" if left == 1 else "attempts"
            retries = f", {left} more {noun}" if left else ""
            self._notify(f"round {number} failed{retries}: {result.reason}: {result.message}")
        self._on_round(result)
        return result

    async def _run_and_serve(
        self, running: OwnedRound, spec: RoundSpec, deadline: float | None
    ) -> Finished | None:
        """Run the round next to ``_serve``, and cancel it if an edit abandons it."""
        ended = asyncio.Event()
        working = asyncio.ensure_future(self._run_and_publish(running, spec, deadline))
        serving = asyncio.ensure_future(self._serve(running.number, spec, ended))
        try:
            await asyncio.wait([working, serving], return_when=asyncio.FIRST_COMPLETED)
            finished = working.result() if working.done() else None
            # Cancelling would leave its thread running, which could undo a later edit.
            ended.set()
            await serving
            return finished
        finally:
            working.cancel()
            serving.cancel()
            await asyncio.gather(working, serving, return_exceptions=True)

    async def _run_and_publish(
        self, running: OwnedRound, spec: RoundSpec, announced: float | None
    ) -> Finished:
        """Run the round, and update the pointer when its deadline moves and when it closes."""
        number = running.number
        is_closed = False
        deadlines: asyncio.Queue[float | None] = asyncio.Queue()  # None ends the collection

        async def publish_changes() -> None:
            while (deadline := await deadlines.get()) is not None:
                await self._publish(SeriesState.COLLECTING, number, deadline, running.tries, spec)
            await self._publish(SeriesState.AGGREGATING, number)

        def watch(step: Step) -> None:
            nonlocal announced, is_closed
            if step.rejections is not None:
                self._report_rejections(RoundRejections(number, step.rejections))
            if step.deadline is not None and step.deadline != announced:
                announced = step.deadline
                deadlines.put_nowait(announced)
            if step.phase is not RoundPhase.COLLECTING and not is_closed:
                is_closed = True
                deadlines.put_nowait(None)

        publishing = asyncio.ensure_future(publish_changes())
        try:
            finished = await self._retry(
                lambda: self._run_round(spec, self._session.pointer.unusable, watch)
            )
            if is_closed:
                await publishing
            return finished
        finally:
            publishing.cancel()
            await asyncio.gather(publishing, return_exceptions=True)

    def _report_rejections(self, rejections: RoundRejections) -> None:
        """Name each new rejection once, and leave it to the session to tell its member."""
        known = self._session.rejections
        for update in rejections.updates:
            if known is None or update not in known.updates:
                self._notify(f"round {rejections.round} rejects {update.key!r}: {update.cause}")
        self._session.rejections = rejections

    async def _serve(self, number: int, spec: RoundSpec, ended: asyncio.Event) -> None:
        """Apply edits and renew the members' access, until the round has ended or is abandoned."""
        session = self._session
        is_failing = False
        while not ended.is_set():
            await self._apply_edit()
            try:
                task = "apply spec.discardedRounds"
                if session.has_new_discards:
                    await asyncio.to_thread(session.refresh, {spec.name})
                if number in session.progress.dropped:
                    return
                task = "renew the members' access"
                delay = min(POLL_SECONDS, await asyncio.to_thread(session.renew_access))
                is_failing = False
            except (StoreError, ResourceError) as error:  # the round itself may still succeed
                if not is_failing:
                    self._notify(f"warning: cannot {task}, retrying: {error}")
                delay = _ACCESS_RETRY_SECONDS
                is_failing = True
            with suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), delay)

    async def _apply_edit(self) -> None:
        if self._file is not None:
            await asyncio.to_thread(self._file.reread, self.round_number)
            if self._file.series is not self.series:
                self.series = self._file.series
                await asyncio.to_thread(self._session.update, self.series)

    async def _await_edit(self) -> None:
        """Apply an edit, and wait for one that was saved a moment ago to settle."""
        for _ in range(_SETTLE_POLLS):
            await self._apply_edit()
            if self._file is None or self._file.is_settled:
                return
            await self._sleep(POLL_SECONDS)

    async def _retry(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Retry an operation with backoff while the store is unreachable."""

        def report(error: StoreUnreachable) -> None:
            self._notify(f"waiting for the store: {error}")

        return await retry_until_reachable(operation, sleep=self._sleep, tell=report)

    async def _call_store(self, operation: Callable[[], T]) -> T:
        return await self._retry(lambda: asyncio.to_thread(operation))

    async def _publish(
        self,
        state: SeriesState,
        number: int,
        deadline: float | None = None,
        attempt: int | None = None,
        collecting: RoundSpec | None = None,
    ) -> None:
        write = partial(self._session.publish, state, number, deadline, attempt, collecting)
        guard = SpinGuard(immediate=1)
        while not await self._call_store(write):
            stored = self._session.pointer.stored
            ahead = number + 1 if state is SeriesState.FINISHED else number
            if stored is not None and stored.round >= ahead:
                return  # another process is running the series and updating the pointer
            if pause := guard.delay(0.0):
                await self._sleep(pause)


def _format_duration(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"

"""Follow the runner and the sites of a trial until all have ended, or one has failed."""

import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace

from gradsharding.api.pointer import SeriesState
from gradsharding.errors import ResourceError, StoreUnreachable
from gradsharding.joining.process import describe_status
from gradsharding.rounds.participation import ABSENT
from gradsharding.sdk.session.resources import read_series
from gradsharding.store.embedded import EmbeddedStore
from gradsharding.trials import stalls
from gradsharding.trials.errors import TrialFailed
from gradsharding.trials.events import (
    OnEvent,
    Polled,
    Warned,
)
from gradsharding.trials.folder import TrialFolder
from gradsharding.trials.job import NO_DEADLINE
from gradsharding.trials.processes import Launch, LoggedProcess, Start
from gradsharding.watching.watcher import Snapshot, Watcher

_POLL_SECONDS = 0.5
_RUNNER = "the runner"


class Follower:
    """Starts the runner and then the sites, reports the series, and notices the first failure."""

    def __init__(
        self,
        folder: TrialFolder,
        store: EmbeddedStore,
        watcher: Watcher,
        start: Start,
        on_event: OnEvent,
    ) -> None:
        self._folder = folder
        self._store = store
        self._watcher = watcher
        self._start = start
        self._on_event = on_event
        self._sites: dict[str, LoggedProcess] = {}
        self._warnings: set[str] = set()
        self._early_warnings: tuple[str, ...] = ()
        self._sitting_out: dict[int, set[str]] = {}
        """The sites that will send no update, by round."""

    def warn_early(self, message: str) -> None:
        """Report a warning now, and not again when the runner reports it after a round."""
        self._early_warnings += (message,)
        self._on_event(Warned(message))

    def run(
        self, runner_launch: Launch, site_launches: Mapping[str, Launch], discards: Collection[int]
    ) -> Snapshot:
        """Return the last snapshot of a series that has finished. Raises TrialFailed, StoreError.

        ``discards`` is the ``spec.discardedRounds`` that the runner starts with.
        """
        since = self._poll().report.rounds[-1].round
        runner = self._start(runner_launch)
        while True:
            # Read before the store, so that the snapshot has all that an ended process wrote.
            runner_status = runner.status
            statuses = {name: site.status for name, site in self._sites.items()}
            snapshot = self._poll()
            self._on_event(Polled(_for_display(snapshot)))
            self._read_warnings({_RUNNER: runner, **self._sites})
            if runner_status:
                what = f"{_RUNNER} failed with {describe_status(runner_status)}"
                raise _failure(what, runner, runner_status)
            if cause := stalls.describe_failed_rounds(snapshot.report, since, runner_status == 0):
                raise _failure(cause, runner)
            # The sites of a failed series exit with an error too, but only the runner says why.
            if snapshot.pointer is None or snapshot.pointer.state is not SeriesState.FAILED:
                for name, status in statuses.items():
                    self._check_site(name, status, snapshot)
                self._check_endless_round(snapshot)
                self._check_endless_evaluation(snapshot, statuses)
            if not self._sites and (runner_status == 0 or _admits_sites(snapshot, discards)):
                self._sites = {name: self._start(launch) for name, launch in site_launches.items()}
            elif runner_status == 0 and None not in statuses.values():
                return snapshot
            time.sleep(_POLL_SECONDS)

    def _poll(self) -> Snapshot:
        while self._store.running:
            with suppress(StoreUnreachable):  # The store's client reports an outage and its end.
                return self._watcher.poll()
        log = self._folder.store / "weed.log"
        raise StoreUnreachable(f"The trial's store exited unexpectedly. See {log}.")

    def _read_warnings(self, processes: Mapping[str, LoggedProcess]) -> None:
        """Note who sits a round out, and report each warning once, although all sites may log it."""
        for name, process in processes.items():
            for warning in process.new_warnings():
                if (number := stalls.round_sat_out(warning)) is not None:
                    self._sitting_out.setdefault(number, set()).add(name)
                if warning not in self._warnings and not warning.endswith(self._early_warnings):
                    self._warnings.add(warning)
                    self._on_event(Warned(f"{name}: {warning}"))

    def _check_site(self, name: str, status: int | None, snapshot: Snapshot) -> None:
        site = self._sites[name]
        failure = self._folder.site(name).evaluator_failure
        if failure.exists() and (cause := failure.read_text()):
            raise _failure(f"the evaluator of {name} {cause}", site)
        if rejection := stalls.lasting_rejection(snapshot, name):
            number = snapshot.report.rounds[-1].round
            what = f"round {number} rejects the update of {name}: {rejection}"
            # Without a majority, all updates are rejected, and the faulty one may be another.
            for other, reason in snapshot.rejections.items():
                if reason != rejection:
                    what += f". It also rejects the update of {other}: {reason}"
                    break
            raise _failure(what, site)
        if status is None or not self._is_member(name):
            return
        if status != 0:
            raise _failure(f"{name} failed with {describe_status(status)}", site)
        current = snapshot.report.rounds[-1]
        is_collecting = snapshot.pointer is not None and snapshot.pointer.collects(current.round)
        if is_collecting and current.state == "Open" and current.clients.get(name) == ABSENT:
            raise _failure(f"{name} has exited, but round {current.round} needs it", site)

    def _check_endless_round(self, snapshot: Snapshot) -> None:
        number = snapshot.report.rounds[-1].round
        name = stalls.blocking_site(snapshot, self._sitting_out.get(number, ()))
        if name is not None and _waits_for_all(snapshot):
            raise _failure(
                f"{name} sends no update for round {number}, but a trial without --deadline "
                "waits for every site",
                self._sites[name],
            )

    def _check_endless_evaluation(
        self, snapshot: Snapshot, statuses: Mapping[str, int | None]
    ) -> None:
        pointer = snapshot.pointer
        if pointer is None or (pointer.evaluation_seconds or 0) < NO_DEADLINE:
            return
        for evaluation in snapshot.report.evaluations[-1:]:
            if evaluation.frozen_at is not None or evaluation.discarded:
                continue
            if evaluation.model != snapshot.report.model:
                continue  # A site may skip this model, and the newer one has no record yet.
            for name in evaluation.missing:
                if statuses.get(name) == 0 and self._is_member(name):
                    what = f"{name} has exited without scoring the latest model"
                    raise _failure(what, self._sites[name])

    def _is_member(self, name: str) -> bool:
        """Read the file, because the runner may have applied a removal before the watcher."""
        try:
            members = read_series(self._folder.series).members
        except ResourceError:
            return False  # The user is editing it. The next poll decides.
        return any(member.name == name for member in members or ())


def _waits_for_all(snapshot: Snapshot) -> bool:
    """Recognize ``NO_DEADLINE`` by the pointer, because an edit of the file may not apply yet."""
    deadline = None if snapshot.pointer is None else snapshot.pointer.deadline
    return deadline is not None and deadline - time.time() > NO_DEADLINE / 2


def _for_display(snapshot: Snapshot) -> Snapshot:
    """Hide the countdown of a round that waits for every site."""
    if snapshot.pointer is None or not _waits_for_all(snapshot):
        return snapshot
    return replace(snapshot, pointer=replace(snapshot.pointer, deadline=None))


def _admits_sites(snapshot: Snapshot, discards: Collection[int]) -> bool:
    """Return False while the pointer of an earlier run would send the sites home too soon."""
    pointer = snapshot.pointer
    if pointer is None or not pointer.has_ended:
        return True
    for summary in snapshot.report.rounds:
        if summary.round in discards and summary.state == "Succeeded" and not summary.discarded:
            return False  # Going back reopens a series that has finished early.
    return pointer.state is SeriesState.FINISHED and snapshot.report.state == "Finished"


def _failure(what: str, process: LoggedProcess, runner_status: int | None = None) -> TrialFailed:
    tail = process.tail()
    log = f"The end of {process.log}:\n{tail}" if tail else f"It wrote nothing to {process.log}."
    return TrialFailed(f"{what}. {log}", runner_status)

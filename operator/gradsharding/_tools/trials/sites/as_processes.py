"""Run each site of a trial in its own process, and notice one that the series waits for in vain."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from threading import Event

from gradsharding._coordinator.rounds.participation import ABSENT
from gradsharding._shared.documents.evaluation import Evaluation, ModelId, evaluation_key
from gradsharding._shared.store import Bucket
from gradsharding._site.joining.command.process import describe_status
from gradsharding._tools.running.series_loop import ServeSites
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.trials import stalls
from gradsharding._tools.trials.errors import TrialFailed
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.gpus import explaining_gpu_memory
from gradsharding._tools.trials.job import NO_DEADLINE, Job
from gradsharding._tools.trials.processes import Launch, LoggedProcess, Start, supervising
from gradsharding._tools.trials.runner import Runner
from gradsharding._tools.trials.sites.launch import site_launch
from gradsharding._tools.watching.watcher import Snapshot
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ResourceError

_SECURE_SCORES_ADVICE = ". With --secure, a script sends scores only with share_metrics=True"


class ProcessSites:
    """``Sites`` that start once the pointer is current, and then follow it by themselves.

    ``discards`` is the ``spec.discardedRounds`` that the runner starts with.
    """

    serve: ServeSites | None = None

    def __init__(
        self,
        folder: TrialFolder,
        runner: Runner,
        start: Start,
        launches: Mapping[str, Launch],
        discards: Collection[int],
        bucket: Bucket,
    ) -> None:
        self._folder = folder
        self._runner = runner
        self._start = start
        self._launches = launches
        self._discards = discards
        self._bucket = bucket
        self._sites: dict[str, LoggedProcess] = {}
        self._statuses: dict[str, int | None] = {}
        self._blocking: tuple[int, str | None] | None = None
        """The round of the last snapshot, and the site that blocked it."""

    def poll(self) -> bool:
        """Note the exit statuses, and return whether all sites have run."""
        self._statuses = {name: site.status for name, site in self._sites.items()}
        return bool(self._sites) and None not in self._statuses.values()

    def follow(self, snapshot: Snapshot) -> None:
        """Start the sites, or check them. Raises TrialFailed."""
        if self._sites:
            for name, status in self._statuses.items():
                self._check_site(name, status, snapshot)
            self._check_endless_round(snapshot)
            self._check_endless_evaluation(snapshot)
            return
        is_current = self._runner.has_opened_round or self._runner.has_ended
        if is_current or not misleads_sites(snapshot, self._discards):
            self._sites = {name: self._start(launch) for name, launch in self._launches.items()}

    def wait(self, event: Event, seconds: float) -> bool:
        """Wait for the event."""
        return event.wait(seconds)

    def new_warnings(self) -> Iterator[tuple[str, str]]:
        """Yield the new warnings in the sites' logs."""
        for name, site in self._sites.items():
            for warning in site.log.new_warnings():
                yield name, warning

    def failure(self, name: str, what: str) -> TrialFailed:
        """Quote the end of the site's log, if it has started."""
        site = self._sites.get(name)
        return TrialFailed(what) if site is None else site.log.failure(what)

    def _check_site(self, name: str, status: int | None, snapshot: Snapshot) -> None:
        failure = self._folder.site(name).evaluator_failure
        if failure.exists() and (cause := failure.read_text()):
            raise self.failure(name, f"the evaluation command of {name} {cause}")
        if status is None or not self._is_member(name):
            return
        if status != 0:
            raise self.failure(name, f"{name} failed with {describe_status(status)}")
        current = snapshot.report.latest
        is_collecting = snapshot.pointer is not None and snapshot.pointer.collects(current.round)
        if is_collecting and current.state == "Open" and current.clients.get(name) == ABSENT:
            raise self.failure(name, f"{name} has exited, but round {current.round} needs it")

    def _check_endless_round(self, snapshot: Snapshot) -> None:
        number = snapshot.report.latest.round
        name = stalls.blocking_site(snapshot)
        # A snapshot takes several listings, so an update can be missing from one, but not from two.
        is_confirmed = self._blocking == (number, name)
        self._blocking = (number, name)
        if name is not None and is_confirmed and stalls.waits_for_all(snapshot):
            raise self.failure(
                name,
                f"{name} sends no update for round {number}, which leaves too few sites for a "
                "secure round",
            )

    def _check_endless_evaluation(self, snapshot: Snapshot) -> None:
        pointer = snapshot.pointer
        if pointer is None or (pointer.evaluation_seconds or 0) < NO_DEADLINE:
            return
        for evaluation in snapshot.report.evaluations[-1:]:
            if evaluation.frozen_at is not None or evaluation.discarded:
                continue
            if evaluation.model != snapshot.report.model:
                continue  # A site may skip this model, and the newer one has no record yet.
            for name in evaluation.missing:
                if self._statuses.get(name) == 0 and self._is_member(name):
                    self._go_on_without_scores(name, pointer)

    def _go_on_without_scores(self, name: str, pointer: Pointer) -> None:
        """Abstain for a site that has exited, because the series would wait for it forever."""
        what = "exited without scoring the latest model"
        if pointer.roster is not None:
            what += _SECURE_SCORES_ADVICE
        if pointer.only_scores:  # there is no other result to save
            raise self.failure(name, f"{name} has {what}")
        if pointer.model is None or pointer.evaluation is None:
            return
        abstention = Evaluation(ModelId(pointer.model.key, pointer.model.etag), {}, None)
        key = evaluation_key(pointer.evaluation, name)
        if self._bucket.stat(key) is None:  # the snapshot may be older than the site's scores
            self._bucket.put(key, abstention.to_json())
            self._sites[name].log.write(f"\nwarning: this site has {what}")

    def _is_member(self, name: str) -> bool:
        """Read the file, because the runner may have applied a removal before the watcher."""
        try:
            members = read_series(self._folder.series).members
        except ResourceError:
            return False  # The user is editing it. The next poll decides.
        return any(member.name == name for member in members or ())


@contextmanager
def process_sites(
    job: Job,
    folder: TrialFolder,
    series: SeriesSpec,
    invite: Callable[[str], None],
    runner: Runner,
    bucket: Bucket,
) -> Iterator[ProcessSites]:
    """Invite the sites. None of their processes outlives the block."""
    fingerprint = None if series.roster is None else series.roster.fingerprint
    launches = {}
    for member in series.members or ():
        invite(member.name)
        folder.site(member.name).evaluator_failure.unlink(missing_ok=True)
        launches[member.name] = site_launch(job, folder, member.name, fingerprint)
    with explaining_gpu_memory(job), supervising() as start:
        yield ProcessSites(folder, runner, start, launches, series.discarded_rounds, bucket)


def misleads_sites(snapshot: Snapshot, discards: Collection[int]) -> bool:
    """Whether the pointer of an earlier run would hurry the sites, or send them home too soon."""
    pointer = snapshot.pointer
    if pointer is None:
        return False
    if not pointer.has_ended:
        return pointer.deadline is not None
    for summary in snapshot.report.rounds:
        if summary.round in discards and summary.state == "Succeeded" and not summary.discarded:
            return True  # Going back reopens a series that has finished early.
    return pointer.state is not SeriesState.FINISHED or snapshot.report.state != "Finished"

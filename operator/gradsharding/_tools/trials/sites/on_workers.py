"""Serve the sites of a trial from a few workers."""

import shlex
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache, partial
from threading import Event

from gradsharding._tools.running.series_loop import ServeSites
from gradsharding._tools.trials.errors import TrialFailed
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.gpus import explaining_gpu_memory, gpu_variables
from gradsharding._tools.trials.job import Job
from gradsharding._tools.trials.sites.initial_model import initial_values_path, tensor_order
from gradsharding._tools.trials.sites.launch import own_variables, shared_environment
from gradsharding._tools.trials.workers.dispatch import Dispatcher, dispatching
from gradsharding._tools.trials.workers.in_caller import CallerTasks
from gradsharding._tools.trials.workers.site_round import TrialSite, Work
from gradsharding._tools.trials.workers.spare_files import spare_folder
from gradsharding._tools.watching.watcher import Snapshot
from gradsharding.api.series import SeriesSpec


@dataclass(slots=True)
class WorkerSites:
    """``Sites`` for which the runner itself waits."""

    serve: ServeSites | None
    _folder: TrialFolder
    _warnings: deque[tuple[str, str]]
    _caller: CallerTasks | None = None

    def poll(self) -> bool:
        """Return True, because the runner ends only after its sites."""
        return True

    def follow(self, snapshot: Snapshot) -> None:
        """Do nothing, because the failure of a site ends the runner."""

    def wait(self, event: Event, seconds: float) -> bool:
        """Wait for the event. Without workers, run a task instead. Raises TrialFailed."""
        if self._caller is None:
            return event.wait(seconds)
        self._caller.run_next(seconds)
        return event.is_set()

    def new_warnings(self) -> Iterator[tuple[str, str]]:
        """Yield the warnings that the workers have sent."""
        while self._warnings:
            yield self._warnings.popleft()

    def failure(self, name: str, what: str) -> TrialFailed:
        """Name the site's log."""
        return TrialFailed(f"{what}. The output of {name} is in {self._folder.site(name).log}.")


@contextmanager
def worker_sites(
    job: Job,
    folder: TrialFolder,
    series: SeriesSpec,
    invite: Callable[[str], None],
) -> Iterator[WorkerSites]:
    """Run the workers during the block. Raises UsageError if a function cannot be sent to them."""
    sites = [_site(job, folder, member.name) for member in series.members or ()]
    warnings: deque[tuple[str, str]] = deque()
    invite_once = cache(invite)
    work = _work(job, folder)

    def warn(name: str, message: str) -> None:
        warnings.append((name, message))

    caller = None
    serving: AbstractContextManager[ServeSites]
    if job.max_trainers == 0:
        caller = CallerTasks(work)
        serving = nullcontext(Dispatcher(work, sites, caller.submit, invite_once, warn).serve)
    else:
        serving = dispatching(
            work,
            sites,
            workers=job.trainers_at_once,
            environment=shared_environment(job),
            worker_variables=partial(gpu_variables, job),
            log=folder.workers_log,
            invite=invite_once,
            warn=warn,
        )
    with explaining_gpu_memory(job), spare_folder(folder.spares), serving as serve:
        for site in sites:
            # Most sites are invited once they are sampled. But an evaluator needs the first model,
            # and a round would not start for sites whose earlier invitations have expired.
            if site.name in series.evaluators or site.invitation.exists():
                invite_once(site.name)
        yield WorkerSites(serve, folder, warnings, caller)


def _work(job: Job, folder: TrialFolder) -> Work:
    train = job.flower or (job.function if job.trainer is None else shlex.split(job.trainer))
    has_functions = any(given is not None for given in (job.function, job.evaluate, job.test))
    return Work(
        train=train,
        score=job.flower or (job.evaluate if job.evaluator is None else shlex.split(job.evaluator)),
        count=len(job.sites),
        seed=job.series.seed or 0,
        num_examples=job.num_examples,
        weighted=job.series.is_weighted,
        keeps_local=bool(job.series.exclude),
        test=job.test,
        order=tensor_order(job) if has_functions else (),
        initial_values=initial_values_path(folder) if job.series.exclude else None,
        spares=folder.spares,
    )


def _site(job: Job, folder: TrialFolder, name: str) -> TrialSite:
    files = folder.site(name)
    index = None if name in job.series.evaluators else job.sites.index(name)
    variables = own_variables(job, folder, name)
    return TrialSite(name, index, files.folder, files.invitation, files.log, variables)

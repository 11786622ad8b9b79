"""Give the workers the tasks that a pointer asks for. A site that has none costs nothing.

The runner waits for them before it collects the round. Nothing has to poll, and every model is
scored before the next one exists, so patience stops a trial at the same round on any machine.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from gradsharding._shared.store import Bucket
from gradsharding._shared.update_key import update_key
from gradsharding._tools.running.series_loop import ServeSites
from gradsharding._tools.trials.errors import TrialFailed
from gradsharding._tools.trials.workers.pool import TaskFailed, worker_pool
from gradsharding._tools.trials.workers.site_round import Task, TrialSite, Work, run_task
from gradsharding.api.pointer import Model, Pointer, SeriesState


@contextmanager
def dispatching(
    work: Work,
    sites: Iterable[TrialSite],
    *,
    workers: int,
    environment: Mapping[str, str],
    worker_variables: Callable[[int], Mapping[str, str]],
    log: Path,
    invite: Callable[[str], object],
    warn: Callable[[str, str], object],
) -> Iterator[ServeSites]:
    """Start the workers, and yield the runner's ``serve_sites``, which may raise TrialFailed.

    ``invite`` receives a site's name before its first task, and ``warn`` a name and a warning. Both
    are called from other threads. Raises UsageError if the functions cannot be serialized.
    """
    with worker_pool(
        partial(_run_in_worker, work),
        workers,
        environment,
        log,
        work.seed,
        worker_variables=worker_variables,
        functions=[given for given in (work.train, work.score, work.test) if callable(given)],
        warn=lambda task, warning: warn(task.site.name, warning),
    ) as submit:
        yield Dispatcher(work, sites, submit, invite, warn).serve


def site_failure(task: Task, error: TaskFailed) -> TrialFailed:
    """Name the site, the round and the log of a failed task."""
    message = f"{task.site.name} failed in round {task.round}: {error}"
    return TrialFailed(f"{message}\nIts output is in {task.site.log}.")


def _run_in_worker(work: Work, task: Task) -> list[str]:
    """Append all output to the site's log, even that of native code."""
    with task.site.log.open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    return run_task(work, task)


class Dispatcher:
    """Runs on the runner's event loop. ``submit`` queues a task, whose result is its warnings."""

    def __init__(
        self,
        work: Work,
        sites: Iterable[TrialSite],
        submit: Callable[[Task], Future[list[str]]],
        invite: Callable[[str], object],
        warn: Callable[[str, str], object],
    ) -> None:
        self._sites = {site.name: site for site in sites}
        self._submit = submit
        self._invite = invite
        self._warn = warn
        self._work = work
        self._final_model: Model | None = None
        self._latest: dict[str, tuple[Task, Future[list[str]]]] = {}
        """Each site's task whose result has not been read. It may have missed a deadline."""
        self._invited: set[str] = set()

    async def serve(self, pointer: Pointer, updates: Bucket) -> None:
        """Return once the sites have done their part, or the round's deadline has passed."""
        for name, (_, future) in list(self._latest.items()):
            if future.done():
                await self._finish(name)
        trainers = await asyncio.to_thread(self._due_trainers, pointer, updates)
        scorers = self._scorers(pointer)
        if pointer.state is SeriesState.FINISHED:
            if pointer.model == self._final_model:
                return  # The pointer changes again when the best model is known.
            scorers += self._receivers()
        running = []
        # A late evaluator would leave a gap in the history, so no deadline applies to it.
        for name in dict.fromkeys([*scorers, *trainers]):
            task = Task(self._sites[name], pointer.round, name in scorers, name in trainers)
            deadline = None if name in (pointer.evaluators or ()) else pointer.deadline
            running.append(asyncio.create_task(self._run(task, deadline)))
        try:
            await asyncio.gather(*running)
        finally:
            for waiting in running:
                waiting.cancel()
        self._final_model = pointer.model if pointer.state is SeriesState.FINISHED else None

    def _receivers(self) -> list[str]:
        """List the sites that get the final model as a file. One that never took part does not."""
        if not self._work.leaves_final_model:
            return []
        return [name for name, site in self._sites.items() if site.invitation.exists()]

    def _sampled(self, pointer: Pointer) -> list[str]:
        names = self._sites if pointer.sample is None else pointer.sample
        evaluators = pointer.evaluators or ()
        return [name for name in names if name in self._sites and name not in evaluators]

    def _scorers(self, pointer: Pointer) -> list[str]:
        offers_model = pointer.state in (SeriesState.COLLECTING, SeriesState.FINISHED)
        if pointer.evaluation is None or not offers_model:
            return []
        scorers = [name for name in pointer.evaluators or () if name in self._sites]
        if self._work.score is not None and (pointer.trainers_score or not pointer.evaluators):
            scorers += self._sampled(pointer)
        return scorers

    def _due_trainers(self, pointer: Pointer, updates: Bucket) -> list[str]:
        """List the sampled sites without a usable update. An invited site cannot see its own."""
        if pointer.state is not SeriesState.COLLECTING:
            return []
        stored = {info.key: info.etag for info in updates.list(pointer.prefix)}
        due = []
        for name in self._sampled(pointer):
            key = update_key(pointer.prefix, name)
            if key not in stored or stored[key] in pointer.unusable:
                due.append(name)
            elif name not in self._latest and self._sites[name].unfinished.exists():
                # It was killed after its upload, and may not have recorded its residual.
                updates.delete([key])
                due.append(name)
        return due

    async def _run(self, task: Task, deadline: float | None) -> None:
        name = task.site.name
        with suppress(TimeoutError):
            async with asyncio.timeout(None if deadline is None else deadline - time.time()):
                if name in self._latest:  # Two tasks must not share the site's folder.
                    await self._finish(name)
                if name not in self._invited:
                    await asyncio.to_thread(self._invite, name)
                    self._invited.add(name)
                self._latest[name] = task, self._submit(task)
                await self._finish(name)

    async def _finish(self, name: str) -> None:
        """Wait for a site's task. Cancelling this withdraws the task, unless it has started."""
        task, future = self._latest[name]
        try:
            warnings = [] if future.cancelled() else await asyncio.wrap_future(future)
        except TaskFailed as error:
            raise site_failure(task, error) from None
        del self._latest[name]
        for warning in warnings:
            self._warn(name, warning)

"""Run the sites' tasks in the thread that called ``simulate(workers=0)``, where a debugger works."""

from concurrent.futures import Future
from queue import Empty, SimpleQueue

from gradsharding._tools.trials.workers.dispatch import site_failure
from gradsharding._tools.trials.workers.pool import TaskFailed
from gradsharding._tools.trials.workers.seeding import preserving_generators
from gradsharding._tools.trials.workers.site_round import Task, Work, run_task


class CallerTasks:
    """The runner's thread submits tasks, and the caller's runs them while it follows the trial."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self._queue: SimpleQueue[tuple[Task, Future[list[str]]]] = SimpleQueue()

    def submit(self, task: Task) -> Future[list[str]]:
        """Queue a task, whose result is its warnings."""
        future: Future[list[str]] = Future()
        self._queue.put((task, future))
        return future

    def run_next(self, seconds: float) -> None:
        """Run a task, if one arrives in time. Raises TrialFailed from the function's exception."""
        try:
            task, future = self._queue.get(timeout=seconds)
        except Empty:
            return
        if not future.set_running_or_notify_cancel():
            return
        try:
            with preserving_generators():
                future.set_result(run_task(self._work, task))
        except TaskFailed as error:
            raise site_failure(task, error) from error.__cause__

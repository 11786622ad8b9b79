"""Run tasks in lasting processes, none of which outlives the pool or its parent.

``multiprocessing`` would run the user's script again in each worker. Its pools and loky's also keep
a resource tracker running until the interpreter exits, and do not say which task killed a worker.
"""

import secrets
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing import Pipe
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from gradsharding._site.joining.command.process import describe_status, guarding
from gradsharding._site.joining.command.process_tree import ProcessTree
from gradsharding._tools.trials.logs import read_tail
from gradsharding._tools.trials.workers.merging import shared_name_warning
from gradsharding._tools.trials.workers.packing import pack

_COMMAND = (sys.executable, "-P", "-u", "-m", "gradsharding._tools.trials.workers.main")
_POOL_VARIABLE = "GRADSHARDING_POOL"
"""Marks the workers and every process that they start."""

_GRACE_SECONDS = 3.0


class TaskFailed(Exception):
    """The handler raised an exception, or its worker died."""


@contextmanager
def worker_pool[Task, Result](
    handle: Callable[[Task], Result],
    count: int,
    environment: Mapping[str, str],
    log: Path,
    seed: int,
    *,
    worker_variables: Callable[[int], Mapping[str, str]] = lambda _index: {},
    functions: Collection[object] = (),
    warn: Callable[[Task, str], object] = lambda _task, _warning: None,
) -> Iterator[Callable[[Task], Future[Result]]]:
    """Start workers, and yield a function that queues a task. Its future may raise TaskFailed.

    ``handle`` is sent to each worker once. Raises UsageError if it cannot be serialized, naming the
    one of its ``functions`` that is at fault. ``warn`` is told how a worker differs from the caller.
    ``worker_variables`` adds to the environment of the worker with that index.
    """
    pool_id = secrets.token_hex(16)
    environment = {**environment, _POOL_VARIABLE: pool_id}
    workers: list[_Worker] = []
    idle: SimpleQueue[_Worker] = SimpleQueue()
    imported_names: dict[str, str] = {}
    reported: set[str] = set()
    threads = ThreadPoolExecutor(count, thread_name_prefix="gradsharding-worker")

    def prepare(worker: _Worker, packed: bytes) -> None:
        worker.prepare(packed, seed)
        idle.put(worker)

    def run(task: Task) -> Any:
        worker = idle.get()
        try:
            result, warnings, replaced_names = worker.run(task)
        finally:
            idle.put(worker)
        for label, name in replaced_names.items():
            # Only a second import tells a drawn name from one that the caller has assigned.
            if imported_names.setdefault(label, name) != name and label not in reported:
                reported.add(label)
                warnings.append(shared_name_warning(label))
        for warning in warnings:
            warn(task, warning)
        return result

    packed = pack(handle, functions)
    with guarding(None, pool_id, _POOL_VARIABLE):
        try:
            for index in range(count):
                workers.append(_Worker({**environment, **worker_variables(index)}, log))
                threads.submit(prepare, workers[-1], packed)
            del packed  # It may hold a whole data set.
            yield lambda task: threads.submit(run, task)
        finally:
            threads.shutdown(wait=False, cancel_futures=True)
            ProcessTree(None, pool_id, _POOL_VARIABLE).stop(_GRACE_SECONDS)
            for worker in workers:
                worker.reap()
            threads.shutdown()
            for worker in workers:
                worker.connection.close()


class _Worker:
    def __init__(self, environment: Mapping[str, str], log: Path) -> None:
        self.connection, other_end = Pipe()
        with other_end, log.open("ab") as output:
            self._startup_output = partial(read_tail, log, output.tell())
            # In a new session, Ctrl-C reaches only the parent, which then stops things in order.
            self._process = subprocess.Popen(  # noqa: S603
                [*_COMMAND, str(other_end.fileno())],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[other_end.fileno()],
                start_new_session=True,
            )

    def prepare(self, packed_handler: bytes, seed: int) -> None:
        with suppress(OSError):  # The first task reports that the worker has died.
            self.connection.send((sys.path, sys.argv, seed))
            self.connection.send_bytes(packed_handler)

    def run(self, task: object) -> Any:
        try:
            self.connection.send(task)
            response = self.connection.recv()
        except EOFError, OSError:
            status = describe_status(self._process.wait())
            message = f"its worker exited with {status}\n{self._startup_output()}"
            raise TaskFailed(message.rstrip()) from None
        if isinstance(response, TaskFailed):
            raise response
        return response

    def reap(self) -> None:
        self._process.kill()
        self._process.wait()

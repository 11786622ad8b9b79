"""A worker process. Its argument is the descriptor of its connection to the pool.

It receives the parent's import path and a handler. It then responds to each task with the handler's
result, or with a ``TaskFailed``.
"""

import gc
import os
import sys
import traceback
from contextlib import suppress
from multiprocessing.connection import Connection

from gradsharding.trials.workers.pool import TaskFailed
from gradsharding.trials.workers.seeding import seed_generators


def serve(connection: Connection) -> None:
    """Handle tasks until the pool closes the connection, which raises EOFError."""
    sys.path[:], sys.argv[:], seed = connection.recv()
    # The user's modules may draw numbers when imported, as for a partition. All workers must agree.
    seed_generators(seed)
    try:
        handle = connection.recv()
    except (Exception, SystemExit):  # noqa: BLE001 - this imports the user's modules
        cause = traceback.format_exc().rstrip()
        connection.recv()
        connection.send(TaskFailed(f"its worker cannot load the functions\n{cause}"))
        return
    gc.freeze()  # or each full collection would walk through all of PyTorch
    while True:
        task = connection.recv()
        try:
            response = handle(task)
        except TaskFailed as error:
            response = error
        except (Exception, SystemExit):  # noqa: BLE001 - as text, since it may not be picklable
            response = TaskFailed(traceback.format_exc().rstrip())
        connection.send(response)


def _connect(descriptor: int) -> Connection:
    """Keep the connection from children, such as data loaders, so that it ends with this process."""
    os.set_inheritable(descriptor, False)
    connection = Connection(descriptor)
    os.register_at_fork(after_in_child=connection.close)
    return connection


if __name__ == "__main__":
    with suppress(EOFError, ConnectionError):
        serve(_connect(int(sys.argv[1])))

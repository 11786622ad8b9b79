"""Run the pieces of a transfer in parallel until the first failure."""

import threading
from collections.abc import Callable, Iterable

from gradsharding._shared.parallel import parallel_map

_thread = threading.local()


class _CancelledError(Exception):
    pass


def is_cancelled() -> bool:
    """Check whether this thread's transfer failed elsewhere or was interrupted, so retries stop."""
    stop = getattr(_thread, "stop", None)
    return stop is not None and stop.is_set()


def stop_if_cancelled() -> None:
    """End a long request early. ``run_all`` raises the cause instead of this error."""
    if is_cancelled():
        raise _CancelledError


def run_all[T](work: Callable[[T], None], items: Iterable[T], parallel: int) -> None:
    """Call ``work`` for each item in ``parallel`` threads.

    After a failure or an interrupt, no new item starts, running ones finish, and the first error is
    raised.
    """
    stop = threading.Event()
    errors: list[Exception] = []

    def run_one(item: T) -> None:
        outer = getattr(_thread, "stop", None)  # the caller works itself if no thread can start
        _thread.stop = stop
        try:
            work(item)
        except _CancelledError:
            pass
        except Exception as error:
            errors.append(error)
            raise
        finally:
            _thread.stop = outer

    try:
        parallel_map(run_one, items, max(1, parallel), name="transfer", stop=stop)
    except Exception:
        if not errors:
            raise
        raise errors[0] from None  # later errors may be caused by the cancellation

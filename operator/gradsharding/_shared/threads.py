"""Run blocking work in a daemon thread, so that it neither queues nor delays process exit."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress


def in_thread[T](call: Callable[[], T], name: str = "pass") -> asyncio.Future[T]:
    """Run ``call`` in a new thread. Cancelling the future leaves the thread to finish on its own.

    Unlike ``asyncio.to_thread`` it uses no pool, which a slow store or function could fill and
    which Python joins at exit.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def resolve(value: T | None, error: BaseException | None) -> None:
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(value)  # type: ignore[arg-type]

    def work() -> None:
        value = None
        error = None
        try:
            value = call()
        except BaseException as raised:  # noqa: BLE001 - passed to the future
            error = raised
        with suppress(RuntimeError):  # the loop is closed, so nothing awaits the result
            loop.call_soon_threadsafe(resolve, value, error)

    threading.Thread(target=work, daemon=True, name=name).start()
    return future

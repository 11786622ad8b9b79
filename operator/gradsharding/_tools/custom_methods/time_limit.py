"""Interrupt a user's function, which may never converge on made-up data.

A signal would reach only the main thread, and an abandoned thread would keep a core busy. A trace
function works in any thread, but cannot interrupt a single call into NumPy.
"""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any


class OutOfTime(BaseException):
    """The time is up. Like KeyboardInterrupt, this passes the user's ``except Exception``."""


@contextmanager
def time_limit(seconds: float, file: str) -> Iterator[None]:
    """Raise OutOfTime at the first line of ``file`` that this thread runs after ``seconds``."""
    # CPU time, so that a busy machine gives the same warnings as an idle one.
    deadline = time.thread_time() + seconds

    def trace(frame: FrameType, _event: str, _argument: object) -> Any:
        if frame.f_code.co_filename != file:
            return None
        if time.thread_time() > deadline:
            raise OutOfTime
        return trace

    debugger = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(debugger)

"""Start threads with small stacks: the default 8 MiB counts toward caps on reserved memory."""

import threading
from collections.abc import Iterable

STACK_BYTES = 256 * 1024

_stack_size_lock = threading.Lock()
"""The stack size is process-wide, so concurrent callers could leave the small size in effect."""


def start(threads: Iterable[threading.Thread]) -> None:
    """Start the threads. Raises MemoryError if a stack does not fit within the memory cap."""
    with _stack_size_lock:
        previous = threading.stack_size(STACK_BYTES)
        try:
            for thread in threads:
                thread.start()
        except RuntimeError:  # "can't start new thread"
            raise MemoryError("cannot start a thread") from None
        finally:
            threading.stack_size(previous)

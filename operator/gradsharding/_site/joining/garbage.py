"""Free the models that a user's function has left behind.

A hook or a compiled module makes a reference cycle. Python's collector counts objects and not GPU
memory, so several dead models would pile up before it runs.
"""

import gc
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

_next_collection = 0.0
_live_gpu_bytes = 0


@contextmanager
def collecting_garbage() -> Iterator[None]:
    """Decorate the caller of the user's function, so that its result is dead at the collection."""
    global _next_collection, _live_gpu_bytes
    yield
    start = time.monotonic()
    if start >= _next_collection or _gpu_bytes() > _live_gpu_bytes:
        gc.collect()
        # A collection visits every cached example, so it gets only a tenth of the time.
        _next_collection = start + 10 * (time.monotonic() - start)
        _live_gpu_bytes = _gpu_bytes()


def _gpu_bytes() -> int:
    """Read PyTorch's own count, which neither starts CUDA nor waits for a GPU."""
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    if cuda is None or not cuda.is_initialized():
        return 0
    return sum(map(cuda.memory_allocated, range(cuda.device_count())))

"""Free the models that a user's function has left behind.

A hook or a compiled module makes a reference cycle. Python's collector counts objects and not GPU
memory, so several dead models would pile up before it runs.
"""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_frozen_modules = 0


@contextmanager
def collecting_garbage() -> Iterator[None]:
    """Run a full collection after a function that calls the user's code, as its decorator.

    By then the user's result is dead too. It may be a Keras model, which freezing would keep forever.
    """
    global _frozen_modules
    yield
    gc.collect()
    # Walking through PyTorch would take half a second each time. Freezing it once at the start is
    # not enough, because much of it is imported only with the first optimizer.
    if len(sys.modules) > _frozen_modules:
        _frozen_modules = len(sys.modules)
        gc.freeze()


@contextmanager
def unfreezing() -> Iterator[None]:
    """Let the collector see all objects again after a block, for a process that is the user's."""
    global _frozen_modules
    try:
        yield
    finally:
        _frozen_modules = 0
        gc.unfreeze()

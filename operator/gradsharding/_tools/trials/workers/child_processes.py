"""Let the processes that a function spawns, such as a data loader's, use the script's classes.

multiprocessing sends a class by name, and expects the child to run the script again. But a worker's
script would start another trial, and a notebook has none.
"""

import os
import sys
from importlib.machinery import ModuleSpec
from multiprocessing.context import get_spawning_popen
from multiprocessing.reduction import ForkingPickler
from types import ModuleType
from typing import Any

from gradsharding._tools.trials.workers.own_modules import is_own_module
from gradsharding._tools.trials.workers.packing import Packer, unpack
from gradsharding._tools.trials.workers.pickler import DEFINITIONS, is_named


def stand_in_for_script() -> None:
    """Give this worker an empty ``__main__`` for the script's definitions, and pass those on."""
    main = ModuleType("__main__")
    # With this name, multiprocessing does not run the module's file in a child.
    main.__spec__ = ModuleSpec("__main__", None)
    sys.modules["__main__"] = sys.modules["__mp_main__"] = main
    worker = os.getpid()

    def reducer_override(pickler: Any, value: Any) -> Any:
        # A forked child inherits this method, but its parent has every definition.
        if os.getpid() != worker or not issubclass(type(value), DEFINITIONS):
            return NotImplemented
        return _reduce_definition(pickler, value)

    ForkingPickler.reducer_override = reducer_override  # type: ignore[method-assign]


def _reduce_definition(pickler: Any, value: Any) -> Any:
    is_from_script = value.__module__ == "__main__"
    if not is_named(value) or not (is_from_script or get_spawning_popen()):
        return NotImplemented
    if not hasattr(pickler, "packer"):
        pickler.packer = Packer()
    if is_from_script:
        return _find_or_load, (value.__qualname__, pickler.packer.pack(value, [value]))
    if is_own_module(sys.modules[value.__module__]):
        return _load, (pickler.packer.pack(value, [value]),)
    return NotImplemented


def _find_or_load(name: str, packed: bytes) -> object:
    """Prefer the receiver's own definition, because loading another would reset its globals."""
    return getattr(sys.modules["__main__"], name, None) or _load(packed)


def _load(packed: bytes) -> object:
    return unpack(packed).value

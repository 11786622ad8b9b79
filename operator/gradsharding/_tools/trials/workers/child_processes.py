"""Let the processes that a function spawns, such as a data loader's, use the script's classes.

multiprocessing sends a class by name, and expects the child to run the script again. But a worker's
script would start another trial, and a notebook has none. A child also imports the user's modules
afresh, so it gets the values that an import does not reproduce.
"""

import os
import sys
from importlib.machinery import ModuleSpec
from multiprocessing.process import BaseProcess
from multiprocessing.reduction import ForkingPickler
from types import ModuleType
from typing import Any

from gradsharding._tools.trials.workers.own_modules import Changes, is_own_module
from gradsharding._tools.trials.workers.packing import LoadFailed, Packer, unpack
from gradsharding._tools.trials.workers.pickler import DEFINITIONS, is_named

_CHANGES = object()
"""The last attribute of a new process. Pickling it sends the changes that the others have not."""


def stand_in_for_script(changes: Changes) -> None:
    """Give this worker an empty ``__main__`` for the script's definitions, and pass those on."""
    main = ModuleType("__main__")
    # With this name, multiprocessing does not run the module's file in a child.
    main.__spec__ = ModuleSpec("__main__", None)
    sys.modules["__main__"] = sys.modules["__mp_main__"] = main
    worker = os.getpid()

    def reducer_override(pickler: Any, value: Any) -> Any:
        # A forked child inherits this method, but its parent has every definition.
        if os.getpid() != worker:
            return NotImplemented
        if issubclass(type(value), BaseProcess):
            vars(value)["_changes"] = _CHANGES if changes else None
            pickler.packer = Packer()
        if value is _CHANGES:
            pickler.packer.changes = changes
            return _load_changes, (pickler.packer.pack(list(changes)),)
        if issubclass(type(value), DEFINITIONS):
            return _reduce_definition(pickler, value)
        return NotImplemented

    ForkingPickler.reducer_override = reducer_override  # type: ignore[method-assign]


def _reduce_definition(pickler: Any, value: Any) -> Any:
    is_from_script = value.__module__ == "__main__"
    is_spawning = hasattr(pickler, "packer")
    if not is_named(value) or not (is_from_script or is_spawning):
        return NotImplemented
    # A dataset's class brings all values of its modules. A pool's function must not, or it would
    # undo the initializer's work, and give all children the same random generators.
    packer = pickler.packer if is_spawning and isinstance(value, type) else Packer(changes={})
    if not is_spawning:
        return _find_or_load, (value.__qualname__, packer.pack(value, [value]))
    if is_from_script or is_own_module(sys.modules[value.__module__]):
        return _load, (packer.pack(value, [value]),)
    return NotImplemented


def _find_or_load(name: str, packed: bytes) -> object:
    """Prefer the receiver's own definition, because loading another would reset its globals."""
    return getattr(sys.modules["__main__"], name, None) or _load(packed)


def _load(packed: bytes) -> object:
    return unpack(packed).value


def _load_changes(packed: bytes) -> None:
    try:
        warnings = unpack(packed).new_warnings()
    except LoadFailed as error:
        # A pool would replace a failed child forever, although it may never use that module.
        warnings = [f"a child process lacks the values that your script has changed: {error}"]
    for warning in warnings:
        sys.stderr.write(f"warning: {warning}\n")  # to the site's log

"""Let the processes that a function spawns, such as a data loader's, use the script's classes.

multiprocessing sends a class by name, and expects the child to run the script again. But a worker's
script would start another trial, and a notebook has none. A child also imports the user's modules
afresh, so it gets their values from the worker.
"""

import os
import sys
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ModuleSpec
from multiprocessing.context import get_spawning_popen
from multiprocessing.process import BaseProcess
from multiprocessing.reduction import ForkingPickler
from types import ModuleType
from typing import Any, cast

from gradsharding._tools.trials.workers import generators
from gradsharding._tools.trials.workers.own_modules import is_own_module
from gradsharding._tools.trials.workers.packing import Packer, unpack
from gradsharding._tools.trials.workers.pickler import DEFINITIONS, is_named

_OWN_MODULES = object()
"""The last attribute of a new process. Pickling it sends the modules that the others have not."""


def stand_in_for_script() -> None:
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
            vars(value)["_own_modules"] = _OWN_MODULES
        if value is _OWN_MODULES:
            return _load_modules, (_pack_modules(pickler),)
        if issubclass(type(value), DEFINITIONS):
            return _reduce_definition(pickler, value)
        return NotImplemented

    ForkingPickler.reducer_override = reducer_override  # type: ignore[method-assign]


def _reduce_definition(pickler: Any, value: Any) -> Any:
    is_from_script = value.__module__ == "__main__"
    if not is_named(value) or not (is_from_script or get_spawning_popen()):
        return NotImplemented
    if is_from_script:
        return _find_or_load, (value.__qualname__, _packer(pickler).pack(value, [value]))
    if is_own_module(sys.modules[value.__module__]):
        return _load, (_packer(pickler).pack(value, [value]),)
    return NotImplemented


def _packer(pickler: Any) -> Packer:
    if not hasattr(pickler, "packer"):
        pickler.packer = Packer()
    return cast("Packer", pickler.packer)


def _pack_modules(pickler: Any) -> dict[str, bytes]:
    return {
        name: _packer(pickler).pack(module)
        for name, module in list(sys.modules.items())
        if is_own_module(module) and module.__name__ == name
    }


def _find_or_load(name: str, packed: bytes) -> object:
    """Prefer the receiver's own definition, because loading another would reset its globals."""
    return getattr(sys.modules["__main__"], name, None) or _load(packed)


def _load(packed: bytes) -> object:
    return unpack(packed).value


def _load_modules(packed: dict[str, bytes]) -> None:
    """Keep the generators of this import, or all children would draw the same numbers."""
    imported = {}
    for name in packed:
        # A pool would replace a failed child forever, although it may never use that module.
        with suppress(Exception, SystemExit):
            imported[name] = dict(vars(import_module(name)))
    for name in imported:
        for warning in unpack(packed[name]).new_warnings():
            sys.stderr.write(f"warning: {warning}\n")  # to the site's log
    kinds = generators.types()
    for name, variables in imported.items():
        own = {key: value for key, value in variables.items() if issubclass(type(value), kinds)}
        vars(sys.modules[name]).update(own)

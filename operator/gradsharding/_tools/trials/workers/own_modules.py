"""Read the state that the user's own modules have in the caller.

A worker imports such a module, so that what it registers with libraries exists there too. It then
merges the caller's values. Sending the module by value instead would lose those registrations, and
fail on every class that cloudpickle cannot rebuild.
"""

import io
import sys
from abc import ABCMeta
from collections.abc import Iterator
from functools import cache, cached_property
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from gradsharding._shared.lazy_imports import resolved
from gradsharding._tools.trials.user_code.ownership import is_own

CACHED_FUNCTION = type(cache(int))
type Changes = dict[ModuleType, list[Assignment]]
"""A worker's values that an import of their module does not reproduce."""

_WRAPPERS = (FunctionType, staticmethod, classmethod, CACHED_FUNCTION)
_HANDLES = frozenset(
    {"_thread.lock", "_thread.RLock", "_thread._local", "_contextvars.ContextVar"}
    | {"logging.Handler", "rich.console.Console", "concurrent.futures._base.Executor"}
    | {"_csv.reader", "_csv.writer", "csv.DictReader", "csv.DictWriter"}
    | {"zipfile.ZipFile", "tarfile.TarFile", "re.Match"}
    | {"multiprocessing.queues.Queue", "multiprocessing.queues.SimpleQueue"}
    | {"multiprocessing.pool.Pool", "multiprocessing.connection._ConnectionBase"}
)
"""Classes that cannot be pickled, and hold no model. As names, so that none has to be imported."""
_CONSTANTS = (type(None), int, float, str, bytes, tuple, frozenset)
_SENT_BY_NAME = (type, FunctionType, CACHED_FUNCTION, ModuleType)


class Assignment(NamedTuple):
    """A value, and the attributes that lead to it from its module, such as ``Config.lr``."""

    path: tuple[str, ...]
    value: object


def is_own_module(module: object) -> bool:
    """Whether this is one of the user's modules that a worker imports, unlike the script."""
    return type(module) is ModuleType and module.__name__ != "__main__" and is_own(vars(module))


class OwnModules:
    """Reads the state of the user's modules."""

    def state(self, module: ModuleType) -> Iterator[Assignment]:
        """Yield a module's globals, its classes' attributes, and its functions' code and defaults."""
        for name, found in list(vars(module).items()):
            value = resolved(found)
            if _is_special(name) or _is_made_by_import(name, value):
                continue
            yield Assignment((name,), self._portable(value))
            yield from self._parts(module, (name,), value)

    def _parts(self, module: ModuleType, path: tuple[str, ...], value: Any) -> Iterator[Assignment]:
        if type(value) in (type, ABCMeta):  # Other metaclasses, such as Enum's, manage their own.
            if value.__module__ == module.__name__ and value.__qualname__ == ".".join(path):
                yield from self._class_parts(module, path, value)
        elif _is_written_in(module, value):
            # A notebook keeps running the code that it imported, although the file has been edited.
            yield Assignment((*path, "__code__"), value.__code__)
            if value.__defaults__:
                defaults = tuple(map(self._portable, value.__defaults__))
                yield Assignment((*path, "__defaults__"), defaults)
            if value.__kwdefaults__:
                keywords = {key: self._portable(item) for key, item in value.__kwdefaults__.items()}
                yield Assignment((*path, "__kwdefaults__"), keywords)
        if type(value) in _WRAPPERS and hasattr(value, "__wrapped__"):
            yield from self._parts(module, (*path, "__wrapped__"), value.__wrapped__)

    def _class_parts(
        self, module: ModuleType, path: tuple[str, ...], cls: type
    ) -> Iterator[Assignment]:
        for name, value in list(vars(cls).items()):
            is_descriptor = hasattr(type(value), "__get__") and type(value) is not FunctionType
            is_internal = is_descriptor or _is_special(name) or name == "_abc_impl"
            if not is_internal and not _is_made_by_import(name, value):
                yield Assignment((*path, name), self._portable(value))
            yield from self._parts(module, (*path, name), value)

    def _portable(self, value: object) -> object:
        """Keep ``from os import environ`` the library's own object, instead of a copy."""
        if issubclass(type(value), _CONSTANTS + _SENT_BY_NAME):
            return value
        return self._library_objects.get(id(value), value)

    @cached_property
    def _library_objects(self) -> dict[int, _LibraryObject]:
        found: dict[int, _LibraryObject] = {}
        for module in list(sys.modules.values()):
            # Subclasses may be lazy, and would be loaded by a look at them.
            if type(module) is not ModuleType or module.__name__ in ("__main__", "builtins"):
                continue
            if is_own_module(module):
                continue
            for name, value in list(vars(module).items()):
                if not name.startswith("_") and id(value) not in found:
                    found[id(value)] = _LibraryObject(module, name)
        return found


class _LibraryObject:
    def __init__(self, module: ModuleType, name: str) -> None:
        self._location = (module, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, self._location


def _is_written_in(module: ModuleType, value: Any) -> bool:
    """Whether this is a function from the module's file, unlike the methods of a dataclass."""
    return type(value) is FunctionType and value.__code__.co_filename == module.__file__


def _is_special(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def _is_made_by_import(name: str, value: object) -> bool:
    """Whether a worker keeps its own: a handle, or a compiled function such as TorchScript's."""
    classes = (f"{kind.__module__}.{kind.__name__}" for kind in type(value).__mro__)
    if issubclass(type(value), io.IOBase) or not _HANDLES.isdisjoint(classes):
        return True
    if issubclass(type(value), _SENT_BY_NAME) or not callable(value):
        return False
    is_torch_script = type(value).__name__ == "ScriptFunction"  # which has no __name__
    return is_torch_script or getattr(value, "__name__", None) == name

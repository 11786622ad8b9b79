"""Take the fingerprint of a function, by following what it reads through the user's own code.

Nothing here calls the user's code. Data and state are left out, because they may differ between two
calls with the same program: arrays, long lists, the values in a library's objects, and whatever
the code itself assigns or appends to.
"""

import inspect
import sys
from abc import ABC
from argparse import Namespace
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import cached_property, partial
from itertools import islice
from pathlib import Path, PurePath
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Generic

import numpy as np

from gradsharding._tools.trials.fingerprints.fingerprint import ITSELF, PYTHON, Fingerprint
from gradsharding._tools.trials.fingerprints.own_files import OwnFiles
from gradsharding._tools.trials.user_code import bytecode
from gradsharding._tools.trials.user_code.bytecode import Read, Step
from gradsharding._tools.trials.user_code.ownership import is_own

_Name = tuple[Step, ...]
"""The expression by which the code reads a value. It is empty for the function itself."""
_SettingsOf = Callable[[Any], dict[str, object]]

_SCALARS = (type(None), int, float, complex, str, bytes, range, PurePath, Enum, np.number, np.bool_)
_MAX_ITEMS = 16
"""A longer list is taken for data, such as a site's indexes."""
_MAX_ENTRIES = 100
"""A larger dict is taken for data, such as a vocabulary."""
_CONSTRUCTORS = ("__init__", "__post_init__")
_CONTENTS = ("dataset", "datasets", "collate_fn", "transform", "transforms", "_modules")
"""The attributes of PyTorch's objects that hold user code. Others may lead to the whole program."""
_PLAIN_BASES = (object, ABC, Generic, Namespace, SimpleNamespace)
"""Other classes of libraries keep their own state in an object's attributes."""
_MISSING = object()
_PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"


def take_fingerprint(function: Callable[..., object]) -> Fingerprint:
    """Describe a function, a ``partial``, a method or another callable object."""
    parts = _Walk(function, _settings_of).parts()
    full_parts = _Walk(function, _all_settings_of).parts()
    return Fingerprint(parts, full_parts)


def take_script_fingerprint(
    script: Path, root: Path | None = None, package: str = ""
) -> Fingerprint:
    """Describe a whole file, and the user's files that it imports."""
    files = OwnFiles(first=[str(root.resolve() if root else script.resolve().parent)])
    files.add_file(ITSELF, script, package)
    return Fingerprint({PYTHON: _PYTHON_VERSION, **files.digests})


class _Walk:
    """Visits each value once. Several values may have one name, such as in two modules."""

    def __init__(self, function: object, settings_of: _SettingsOf) -> None:
        self._settings_of = settings_of
        self._waiting: deque[tuple[_Name, object]] = deque([((), function)])
        self._visited: dict[int, object] = {}
        """Holds the values too, so that no other gets the same ID."""
        self._imported = OwnFiles()
        """Whole files, because the imports in a function's body may not have run yet."""
        self._code: dict[_Name, list[str]] = defaultdict(list)
        self._constants: dict[_Name, list[str]] = defaultdict(list)
        self._changed: set[object] = set()
        """The variables and attributes that the code changes."""

    def parts(self) -> dict[str, str]:
        while self._waiting:
            self._visit(*self._waiting.popleft())
        described = self._code.copy()
        for name, values in self._constants.items():
            if self._changed.isdisjoint(step.key for step in name if step.is_attribute):
                described[name] += values
        parts = {PYTHON: _PYTHON_VERSION}
        for name, values in described.items():
            parts[_spell_name(name)] = " ".join(dict.fromkeys(values))
        return parts | self._imported.digests

    def _add(self, name: _Name, value: object) -> None:
        if value is not _MISSING:
            self._waiting.append((name, value))

    def _visit(self, name: _Name, value: Any) -> None:
        # Not isinstance, which a proxy object may answer with the user's code.
        kind = type(value)
        if issubclass(kind, _SCALARS):
            self._constants[name].append(_spell_scalar(value))
        elif issubclass(kind, list | tuple | set | frozenset) and not _is_record(value):
            self._visit_items(name, value)
        elif issubclass(kind, type | FunctionType | BuiltinFunctionType | ModuleType):
            self._visit_definition(name, value)
        elif self._is_new(value):
            self._visit_object(name, value)

    def _is_new(self, value: object) -> bool:
        is_new = id(value) not in self._visited
        self._visited[id(value)] = value
        return is_new

    def _visit_items(self, name: _Name, items: Any) -> None:
        if items and isinstance(items, list | tuple) and not issubclass(type(items[0]), _SCALARS):
            self._add_code_in(name, items[0])  # such as the first of the sites' data loaders
        if not 0 < len(items) <= _MAX_ITEMS:
            return
        if all(issubclass(type(item), _SCALARS) for item in items):
            spelled = [_spell_scalar(item) for item in items]
            ordered = sorted(spelled) if isinstance(items, set | frozenset) else spelled
            self._constants[name].append(bytecode.digest(" ".join(ordered)))
        elif isinstance(items, list | tuple):
            for index, item in enumerate(items):
                if callable(item):
                    self._add((*name, Step(index, is_attribute=False)), item)

    def _visit_definition(self, name: _Name, value: Any) -> None:
        if isinstance(value, FunctionType) and is_own(value.__globals__):
            self._code[name].append(bytecode.code_digest(value.__code__))
            if self._is_new(value):
                self._follow_function(name, value)
        elif isinstance(value, type) and _is_own_class(value):
            if self._is_new(value):
                self._follow_class(name, value)
        else:
            # As a constant, because the code may assign the variable, such as after an import.
            own_name = getattr(value, "__qualname__", value.__name__)
            self._constants[name].append(bytecode.digest(own_name))
            if isinstance(value, FunctionType) and self._is_new(value):
                self._add(name, getattr(value, "__wrapped__", _MISSING))

    def _follow_function(self, name: _Name, function: FunctionType) -> None:
        code = function.__code__
        self._changed |= bytecode.changed_names(code)
        if code.co_name not in _CONSTRUCTORS:
            self._changed |= bytecode.assigned_attributes(code)
        parameters = reversed(code.co_varnames[: code.co_argcount])
        defaults = dict(zip(parameters, reversed(function.__defaults__ or ()), strict=False))
        self._add_attributes(name, defaults | (function.__kwdefaults__ or {}))
        closure = {}
        for variable, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # It is not assigned yet.
                closure[variable] = cell.cell_contents
        for read in dict.fromkeys(bytecode.reads(code)):
            self._follow_read(read, closure if read.is_free else function.__globals__)
        for statement in bytecode.imports(code):
            self._imported.add_import(statement, function.__globals__.get("__package__") or "")

    def _follow_read(self, read: Read, variables: Mapping[str, object]) -> None:
        """Follow only ``args.lr``, so that raising ``args.rounds`` is no change."""
        if read.variable not in variables or read.variable.startswith("__"):
            return
        name: _Name = (Step(read.variable, is_attribute=True),)
        value = variables[read.variable]
        for step in read.steps:
            member = _member(value, step, self._settings_of)
            if member is _MISSING:
                break
            name += (step,)
            value = member
        self._add(name, value)

    def _follow_class(self, name: _Name, kind: type) -> None:
        members = {
            key: member
            for key, member in vars(kind).items()
            if isinstance(member, FunctionType) or not key.startswith(("__", "_abc_"))
        }
        self._code[name].append(bytecode.digest(" ".join(sorted(members))))
        self._add_attributes(name, members)
        for base in kind.__bases__:
            self._add(name, base)

    def _visit_object(self, name: _Name, value: Any) -> None:
        kind = type(value)
        if kind is MethodType:
            self._add(name, value.__func__)
            self._add(name, value.__self__)
        elif kind in (staticmethod, classmethod):
            self._add(name, value.__func__)
        elif kind is property:
            self._add(name, value.fget)
        elif kind is cached_property:
            self._add(name, value.func)
        elif issubclass(kind, partial):
            self._add(name, value.func)
            self._add_entries(name, dict(enumerate(value.args)))
            self._add_attributes(name, value.keywords)
        elif issubclass(kind, dict):
            self._visit_dict(name, value)
        else:
            self._add(name, kind)
            self._add_attributes(name, self._settings_of(value))
            self._add(name, inspect.getattr_static(value, "__wrapped__", _MISSING))
            for content in _contents(value):
                self._add_code_in(name, content)

    def _add_code_in(self, name: _Name, value: object) -> None:
        """Follow only the user's classes and functions, because the values belong to the data."""
        found = {id(value): value}
        waiting = deque([value])
        while waiting:
            value = waiting.popleft()
            if type(value) is FunctionType and is_own(value.__globals__):
                self._add((*name, Step(value.__name__, is_attribute=True)), value)
            elif _is_own_class(type(value)):
                self._add((Step(type(value).__name__, is_attribute=True),), type(value))
            for content in _contents(value):
                if id(content) not in found:
                    found[id(content)] = content
                    waiting.append(content)

    def _visit_dict(self, name: _Name, entries: dict[object, object]) -> None:
        if not 0 < len(entries) <= _MAX_ENTRIES:
            return
        if all(type(key) is str for key in entries):
            self._constants[name].append(bytecode.digest(bytecode.spell(set(entries))))
            self._add_entries(name, entries)
        elif all(type(key) is int for key in entries):
            # A list per site is a partition of the data.
            simple = {key: item for key, item in entries.items() if not isinstance(item, list)}
            self._add_entries(name, simple)

    def _add_entries(self, name: _Name, entries: Mapping[Any, object]) -> None:
        for key in sorted(entries, key=repr):
            self._add((*name, Step(key, is_attribute=False)), entries[key])

    def _add_attributes(self, name: _Name, attributes: Mapping[str, object]) -> None:
        for key in sorted(attributes):
            self._add((*name, Step(key, is_attribute=True)), attributes[key])


def _member(value: Any, step: Step, settings_of: _SettingsOf) -> object:
    """Return an attribute or item that can be described without the rest of its owner."""
    kind = type(value)
    if not step.is_attribute:
        return dict.get(value, step.key, _MISSING) if issubclass(kind, dict) else _MISSING
    key = str(step.key)
    if issubclass(kind, ModuleType):
        return vars(value).get(key, _MISSING) if is_own(vars(value)) else _MISSING
    if issubclass(kind, type):
        member = vars(value).get(key, _MISSING)
        return member if issubclass(type(member), _SCALARS) else _MISSING
    return settings_of(value).get(key, _MISSING)


def _contents(value: object) -> Iterator[object]:
    """Yield what a data loader, a data set or a network is made of."""
    for attribute in _CONTENTS:
        held: Any = inspect.getattr_static(value, attribute, _MISSING)
        if issubclass(type(held), dict):
            yield from islice(held.values(), _MAX_ENTRIES)
        elif issubclass(type(held), list):
            yield from held[:_MAX_ENTRIES]
        elif held is not _MISSING:
            yield held


def _settings_of(value: Any) -> dict[str, object]:
    """Return the attributes that the user has set. Others, such as ``training``, are state."""
    kind = type(value)
    if kind in (Namespace, SimpleNamespace):
        return dict(vars(value))
    if _is_record(value):
        return dict(zip(kind._fields, value, strict=True))
    settings = {}
    for base in filter(_is_own_class, kind.__mro__):
        names = set(vars(base).get("__dataclass_fields__", ()))
        for constructor in map(vars(base).get, _CONSTRUCTORS):
            if isinstance(constructor, FunctionType):
                names |= bytecode.assigned_attributes(constructor.__code__)
        for name in names:
            with suppress(AttributeError):
                found = inspect.getattr_static(value, name)
                is_slot = inspect.ismemberdescriptor(found)
                settings[name] = found.__get__(value) if is_slot else found
    return settings


def _all_settings_of(value: Any) -> dict[str, object]:
    """Also return those that were set from outside, as in ``args.lr = 10``, or with ``setattr``."""
    settings = _settings_of(value)
    kind = type(value)
    if all(base in _PLAIN_BASES or _is_own_class(base) for base in kind.__mro__):
        with suppress(AttributeError):  # It has only slots.
            for name, found in object.__getattribute__(value, "__dict__").items():
                is_cached = type(inspect.getattr_static(kind, name, None)) is cached_property
                if isinstance(name, str) and not is_cached:
                    settings[name] = found
    return settings


def _is_record(value: object) -> bool:
    return issubclass(type(value), tuple) and hasattr(type(value), "_fields")


def _is_own_class(kind: type) -> bool:
    module = sys.modules.get(kind.__module__)
    return is_own({"__name__": kind.__module__} if module is None else vars(module))


def _spell_scalar(value: object) -> str:
    if isinstance(value, int | np.integer) and not isinstance(value, bool):
        return str(int(value))
    return bytecode.digest(value.name if isinstance(value, Enum) else repr(value))


def _spell_name(name: _Name) -> str:
    steps = (f".{step.key}" if step.is_attribute else f"[{step.key!r}]" for step in name)
    return "".join(steps).removeprefix(".") or ITSELF

"""Write a function of a notebook, script or module as a file that a reducer can load.

The text depends only on the function and on what it uses, because a resource pins its digest.
"""

import builtins
import dis
from collections.abc import Callable, Mapping
from types import FunctionType, ModuleType
from typing import Any

from gradsharding._shared.lazy_imports import resolved
from gradsharding._tools.custom_methods.definitions import (
    NotWritable,
    code_objects,
    spell_constant,
    spell_function,
    spell_import,
)
from gradsharding.errors import ResourceError

IsOwn = Callable[[Mapping[str, Any]], bool]
"""Tells the globals of the user's own code, whose helpers are copied, from those of a library."""

_HEADER = "from __future__ import annotations"
"""Leaves annotations unevaluated, so that the file needs none of their names."""

_IMPORT, _CONSTANT, _FUNCTION, _BUILTIN = "import", "constant", "function", "builtin"


def source_of(function: object, is_own: IsOwn) -> str:
    """Return the function with its helpers, imports and constants. Raises ResourceError."""
    if not isinstance(function, FunctionType):
        raise ResourceError(
            "method must be a plain function that is defined with def, not an object of type "
            f"{type(function).__name__}. Pass its values as parameters"
        )
    collector = _Collector(is_own)
    try:
        collector.add_function(function.__code__.co_name, function)
    except NotWritable as error:
        raise ResourceError(f"the method {function.__name__} {error}") from None
    sections = [
        _HEADER,
        "\n".join(sorted(collector.statements(_IMPORT))),
        "\n".join(sorted(collector.statements(_CONSTANT))),
    ]
    preamble = "\n\n".join(section for section in sections if section)
    return "\n\n\n".join([preamble, *collector.statements(_FUNCTION)]) + "\n"


class _Collector:
    """Follows the names that a function reads, and keeps one statement for each."""

    def __init__(self, is_own: IsOwn) -> None:
        self._is_own = is_own
        self._definitions: dict[str, tuple[str, str]] = {}
        self._visited: set[tuple[str, FunctionType]] = set()

    def statements(self, kind: str) -> list[str]:
        """Return those of one kind. A helper precedes the function that uses it."""
        return [text for its_kind, text in self._definitions.values() if its_kind == kind]

    def add_function(self, name: str, function: FunctionType) -> None:
        """Add a function and all that it uses. Raises NotWritable."""
        if (name, function) in self._visited:
            return
        self._visited.add((name, function))
        text = spell_function(name, function)
        for used in _outer_names(text):
            try:
                self._add_variable(used, function)
            except NotWritable as error:
                raise NotWritable(f"uses {used}, which {error}") from None
        self._define(name, _FUNCTION, text)

    def _add_variable(self, name: str, user: FunctionType) -> None:
        value = _value_of(name, user)
        if name in vars(builtins) and value is vars(builtins)[name]:
            self._define(name, _BUILTIN, "")
        elif value is not None and (statement := spell_import(name, value)):
            self._define(name, _IMPORT, statement)
        elif isinstance(value, FunctionType) and self._is_helper(value, user):
            self.add_function(name, value)
        elif isinstance(value, FunctionType | ModuleType):
            module = value.__name__ if isinstance(value, ModuleType) else value.__module__
            raise NotWritable(
                f"needs the module {module}, but reducers have only NumPy and the standard "
                "library. Import a helper of your own by its name, as in: from helpers import clip"
            )
        else:
            self._define(name, _CONSTANT, f"{name} = {spell_constant(value)}")

    def _is_helper(self, function: FunctionType, user: FunctionType) -> bool:
        return function.__globals__ is user.__globals__ or self._is_own(function.__globals__)

    def _define(self, name: str, kind: str, text: str) -> None:
        if self._definitions.setdefault(name, (kind, text)) != (kind, text):
            raise NotWritable("has the same name as another value that the method uses: rename one")


def _outer_names(definition: str) -> list[str]:
    """List the variables that a ``def`` statement reads from outside."""
    module = compile(f"{_HEADER}\n{definition}", "<method>", "exec")
    names = {
        instruction.argval
        for code in code_objects(module)
        for instruction in dis.get_instructions(code)
        if instruction.opname == "LOAD_GLOBAL"
    }
    return sorted(names)


def _value_of(name: str, function: FunctionType) -> object:
    """Look a variable up as the function would now. Raises NotWritable."""
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    try:
        if name in cells:
            return cells[name].cell_contents
        if name in function.__globals__:
            return resolved(function.__globals__[name])
        return vars(builtins)[name]
    except KeyError, ValueError:  # An empty cell raises ValueError.
        raise NotWritable("is not defined") from None

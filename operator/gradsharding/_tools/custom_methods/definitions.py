"""Spell one function, import or constant of a running program as source code."""

import ast
import dis
import linecache
import math
import sys
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from weakref import WeakKeyDictionary

import numpy as np

from gradsharding_reducer.custom.loading import is_available

_DECORATED = "has a decorator: remove it"

_script_lines: WeakKeyDictionary[FunctionType, list[str]] = WeakKeyDictionary()
"""The text in which each function of the running script was first found."""


class NotWritable(Exception):
    """A value cannot be written as source. The message is a predicate, such as "is a lambda"."""


def spell_function(name: str, function: FunctionType) -> str:
    """Return the ``def`` statement of a function under this name. Raises NotWritable."""
    if function.__code__.co_name == "<lambda>":
        raise NotWritable("is a lambda: define it with def")
    if hasattr(function, "__wrapped__"):
        raise NotWritable(_DECORATED)
    lines, node = _find_definition(function)
    if node.decorator_list:
        raise NotWritable(_DECORATED)
    if _assigns_outside(function.__code__):
        raise NotWritable("uses global or nonlocal: keep values between rounds in state")
    node.name = name
    _freeze_defaults(node, function)
    # The user's own text has the comments. It serves unless it would now mean something else.
    text = textwrap.dedent("".join(lines[node.lineno - 1 : node.end_lineno])).rstrip()
    with suppress(SyntaxError):
        if ast.dump(ast.parse(text).body[0]) == ast.dump(node):
            return text
    return ast.unparse(node)


def spell_import(name: str, value: object) -> str | None:
    """Return the statement that imports a value in a reducer, or None if there is none."""
    if isinstance(value, ModuleType):
        module = original = value.__name__
        statement = f"import {module}"
    else:
        module = getattr(value, "__module__", None) or ""
        original = getattr(value, "__name__", "")
        statement = f"from {module} import {original}"
        if getattr(sys.modules.get(module), original, None) is not value:
            return None
    if not is_available(module):
        return None
    return statement if name == original else f"{statement} as {name}"


def spell_constant(value: object) -> str:
    """Return an expression for a number, a string or a container of those. Raises NotWritable."""
    if isinstance(value, np.generic):
        value = value.item()
    kind = type(value)
    if value is None or kind in (bool, int, str, bytes):
        return repr(value)
    if type(value) is float:
        return repr(value) if math.isfinite(value) else f'float("{value}")'
    if type(value) is dict:
        pairs = (f"{spell_constant(key)}: {spell_constant(item)}" for key, item in value.items())
        return f"{{{', '.join(pairs)}}}"
    if type(value) is list:
        return f"[{', '.join(map(spell_constant, value))}]"
    if type(value) is tuple:
        comma = "," if len(value) == 1 else ""
        return f"({', '.join(map(spell_constant, value))}{comma})"
    if type(value) is set or type(value) is frozenset:
        # Sorted, because the order of a set differs between processes.
        return f"{kind.__name__}([{', '.join(sorted(map(spell_constant, value)))}])"
    if hasattr(value, "__wrapped__"):
        raise NotWritable(_DECORATED)
    found = "a class" if isinstance(value, type) else f"an object of type {kind.__name__}"
    raise NotWritable(
        f"holds {found}, but only numbers, strings and containers of those can be copied: "
        "create it inside the function"
    )


def code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield the code, and that of every function and comprehension in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from code_objects(constant)


def _find_definition(function: FunctionType) -> tuple[list[str], ast.FunctionDef]:
    """Return the lines of the function's file or notebook cell, and its statement there."""
    code = function.__code__
    linecache.checkcache(code.co_filename)
    lines = _script_lines.get(function) or linecache.getlines(
        code.co_filename, function.__globals__
    )
    first_line = code.co_firstlineno
    if lines and function.__globals__.get("__file__") == code.co_filename:
        first_line = _first_line_in(lines, code)
        # A script cannot be reloaded, and its author may go on editing it while its sweep runs.
        if function.__module__ == "__main__":
            _script_lines[function] = lines
    with suppress(SyntaxError):
        for node in ast.walk(ast.parse("".join(lines))):
            if isinstance(node, ast.FunctionDef) and node.name == code.co_name:
                first = node.decorator_list[0] if node.decorator_list else node
                if first.lineno == first_line:
                    return lines, node
    raise NotWritable(
        "has no source code: define it with def in a file, or in a cell without a magic like %%time"
    )


def _first_line_in(lines: list[str], code: CodeType) -> int:
    """Find code in its file, where an edit may have moved it. Raises NotWritable."""
    wanted = _without_positions(code)
    with suppress(SyntaxError):
        compiled = compile("".join(lines), code.co_filename, "exec", dont_inherit=True)
        starts = [
            candidate.co_firstlineno
            for candidate in code_objects(compiled)
            if _without_positions(candidate) == wanted
        ]
        if starts:
            return min(starts, key=lambda start: abs(start - code.co_firstlineno))
    raise NotWritable(
        f"has changed in {code.co_filename} since it was imported: reload that module"
    )


def _without_positions(code: CodeType) -> CodeType:
    constants = tuple(
        _without_positions(constant) if isinstance(constant, CodeType) else constant
        for constant in code.co_consts
    )
    return code.replace(co_firstlineno=1, co_linetable=b"", co_consts=constants)


def _assigns_outside(code: CodeType) -> bool:
    """Check for ``global``, and for a ``nonlocal`` whose variable outlives a call."""
    for inner in code_objects(code):
        for instruction in dis.get_instructions(inner):
            if instruction.opname == "STORE_GLOBAL":
                return True
            if instruction.opname == "STORE_DEREF" and instruction.argval in code.co_freevars:
                return True
    return False


def _freeze_defaults(node: ast.FunctionDef, function: FunctionType) -> None:
    """Write defaults as their values, since a variable may have changed after the ``def`` ran."""
    arguments = node.args
    for index, value in enumerate(function.__defaults__ or ()):
        arguments.defaults[index] = _default(arguments.defaults[index], value)
    for index, argument in enumerate(arguments.kwonlyargs):
        if written := arguments.kw_defaults[index]:
            values = function.__kwdefaults__ or {}
            arguments.kw_defaults[index] = _default(written, values[argument.arg])


def _default(written: ast.expr, value: object) -> ast.expr:
    try:
        return ast.parse(spell_constant(value), mode="eval").body
    except NotWritable as error:
        raise NotWritable(f"has the default {ast.unparse(written):.80}, which {error}") from None

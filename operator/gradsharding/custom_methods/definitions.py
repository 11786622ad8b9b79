"""Spell one function, import or constant of a running program as source code."""

import ast
import linecache
import math
import sys
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from numbers import Integral, Real
from types import CodeType, FunctionType, ModuleType

from gradsharding_reducer.custom.loading import is_available


class NotWritable(Exception):
    """A value cannot be written as source. The message is a predicate, such as "is a lambda"."""


def spell_function(name: str, function: FunctionType) -> str:
    """Return the ``def`` statement of a function under this name. Raises NotWritable."""
    if function.__code__.co_name == "<lambda>":
        raise NotWritable("is a lambda: define it with def")
    lines, node = _find_definition(function)
    if node.decorator_list or hasattr(function, "__wrapped__"):
        raise NotWritable("has a decorator: remove it")
    if any(isinstance(child, ast.Global | ast.Nonlocal) for child in ast.walk(node)):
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
        # Before NumPy 2.2, a function such as np.sign names no module.
        module = getattr(value, "__module__", None) or type(value).__module__
        original = getattr(value, "__name__", "")
        statement = f"from {module} import {original}"
        if getattr(sys.modules.get(module), original, None) is not value:
            return None
    if not is_available(module):
        return None
    return statement if name == original else f"{statement} as {name}"


def spell_constant(value: object) -> str:
    """Return an expression for a number, a string or a container of those. Raises NotWritable."""
    kind = type(value)
    if value is None or kind in (bool, str, bytes):
        return repr(value)
    if kind.__module__ in ("builtins", "numpy"):
        if isinstance(value, Integral):
            return repr(int(value))
        if isinstance(value, Real):
            return repr(float(value)) if math.isfinite(value) else f'float("{value}")'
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
    raise NotWritable(
        f"holds an object of type {kind.__name__}, but only functions, numbers, strings and "
        "containers of numbers and strings can be written: create it inside the function"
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
    lines = linecache.getlines(code.co_filename, function.__globals__)
    is_from_file = function.__globals__.get("__file__") == code.co_filename
    if lines and is_from_file and not _compiles_to(lines, code):
        raise NotWritable(
            f"has changed in {code.co_filename} since it was imported: reload that module"
        )
    with suppress(SyntaxError):
        for node in ast.walk(ast.parse("".join(lines))):
            if isinstance(node, ast.FunctionDef) and node.name == code.co_name:
                first = node.decorator_list[0] if node.decorator_list else node
                if first.lineno == code.co_firstlineno:
                    return lines, node
    raise NotWritable("has no source code: define it with def in a file or a notebook's cell")


def _compiles_to(lines: list[str], code: CodeType) -> bool:
    try:
        compiled = compile("".join(lines), code.co_filename, "exec", dont_inherit=True)
    except SyntaxError:
        return False
    return code in code_objects(compiled)


def _freeze_defaults(node: ast.FunctionDef, function: FunctionType) -> None:
    """Write defaults as their values, since a variable may have changed after the ``def`` ran."""
    arguments = node.args
    for index, value in enumerate(function.__defaults__ or ()):
        with suppress(NotWritable):
            arguments.defaults[index] = ast.parse(spell_constant(value), mode="eval").body
    names = [argument.arg for argument in arguments.kwonlyargs]
    for name, value in (function.__kwdefaults__ or {}).items():
        with suppress(NotWritable):
            expression = ast.parse(spell_constant(value), mode="eval").body
            arguments.kw_defaults[names.index(name)] = expression

"""Read what compiled code does, and which variables it reads and changes.

The source would not do: an interactive session has none, and a file may be edited after its import.
"""

import dis
import hashlib
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from types import CodeType
from typing import NamedTuple

_LAYOUT = frozenset({"NOP", "EXTENDED_ARG", "PUSH_NULL", "PRECALL"})
"""Instructions that depend on line breaks, or on whether the imports are in the same cell."""
_ATTRIBUTE = frozenset({"LOAD_ATTR", "LOAD_METHOD"})
_CAPTURED = frozenset({"LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF", "LOAD_CLASSDEREF"})
_CONSTANT = frozenset({"LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT"})
_ITEM_CHANGES = frozenset({"STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE"})
_CHANGING_METHODS = frozenset(
    {"append", "extend", "insert", "add", "update", "setdefault"}
    | {"pop", "popitem", "remove", "discard", "clear", "sort", "reverse"}
)
_DIGEST_LENGTH = 16


class Step(NamedTuple):
    """An attribute, or an item with a literal key."""

    key: object
    is_attribute: bool


@dataclass(frozen=True, slots=True)
class Read:
    """An expression such as ``args.lr`` or ``CONFIG["lr"]``. Only ``is_free`` ones are in a closure."""

    variable: str
    is_free: bool
    steps: tuple[Step, ...]


class Import(NamedTuple):
    """The arguments of an import statement."""

    module: str
    level: int
    names: tuple[str, ...]

    def modules(self, package: str) -> list[str]:
        """Return the full names that it may import, if it is written in this package."""
        parts = package.split(".")
        parents = parts[: len(parts) + 1 - self.level] if self.level else []
        module = ".".join(part for part in (*parents, self.module) if part)
        return [module, *(f"{module}.{name}" for name in self.names)]


def digest(text: str) -> str:
    """Return a short hash, which never looks like an integer."""
    hashed = hashlib.sha256(text.encode(errors="backslashreplace"))
    return f"#{hashed.hexdigest()[:_DIGEST_LENGTH]}"


def spell(value: object) -> str:
    """Spell a literal in the same way in every process."""
    if isinstance(value, CodeType):
        return code_digest(value)
    if isinstance(value, tuple):
        return f"({', '.join(map(spell, value))})"
    if isinstance(value, set | frozenset):
        return f"{{{', '.join(sorted(map(spell, value)))}}}"
    return repr(value)


def code_digest(code: CodeType) -> str:
    """Hash the instructions, without the file, the lines and a function's name and docstring."""
    instructions = _instructions(code)
    offsets = [instruction.offset for instruction in instructions]
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    lines = [spell(parameters)]
    for instruction in instructions:
        argument = instruction.argval
        if instruction.opcode in dis.hasjrel:
            argument = bisect_left(offsets, argument)
        elif instruction.opcode in dis.hasconst and instruction.arg is not None:
            argument = code.co_consts[instruction.arg]
        elif argument in ("__firstlineno__", "__doc__") and instruction.opname == "STORE_NAME":
            lines.pop()  # the value
            continue
        operation = "LOAD_ATTR" if instruction.opname in _ATTRIBUTE else instruction.opname
        lines.append(f"{operation} {spell(argument)}")
    return digest("\n".join(lines))


def reads(code: CodeType) -> Iterator[Read]:
    """Yield the expressions that start with a global or captured variable."""
    for instructions in _blocks(code):
        for index, instruction in enumerate(instructions):
            if instruction.opname in _CAPTURED:
                is_free = instruction.opname.endswith("DEREF")
                yield Read(instruction.argval, is_free, _steps(instructions, index + 1))


def imports(code: CodeType) -> Iterator[Import]:
    """Yield the import statements."""
    for instructions in _blocks(code):
        for index, instruction in enumerate(instructions):
            if instruction.opname == "IMPORT_NAME":
                level, names = instructions[index - 2 : index]
                yield Import(instruction.argval, level.argval, names.argval or ())


def assigned_attributes(code: CodeType) -> set[str]:
    """Return the names of the attributes that are assigned, on any object."""
    return {
        instruction.argval
        for instructions in _blocks(code)
        for instruction in instructions
        if instruction.opname == "STORE_ATTR"
    }


def changed_names(code: CodeType) -> set[str]:
    """Return the outer variables that are assigned, and the names of containers that are changed."""
    names = set()
    for instructions in _blocks(code):
        # In ``cache[key] = value``, the assignment starts at the same column as ``cache``.
        targets = {_start(change) for change in instructions if _changes_container(change)}
        for index, instruction in enumerate(instructions):
            is_outer = (
                instruction.opname == "STORE_DEREF" and instruction.argval in code.co_freevars
            )
            if is_outer or instruction.opname == "STORE_GLOBAL":
                names.add(instruction.argval)
            elif _start(instruction) in targets:
                names.update(_container_name(instructions, index))
    return names


def _container_name(instructions: list[dis.Instruction], index: int) -> list[str]:
    """Return the last name of an expression such as ``self.losses.append``, unless that is local."""
    first = instructions[index]
    if first.opname not in _CAPTURED and not first.opname.startswith("LOAD_FAST"):
        return []
    names = [first.argval] if first.opname in _CAPTURED else []
    for step in _steps(instructions, index + 1):
        if step.is_attribute and step.key not in _CHANGING_METHODS:
            names.append(str(step.key))
    return names[-1:]


def _changes_container(instruction: dis.Instruction) -> bool:
    if instruction.opname in _ATTRIBUTE:
        return instruction.argval in _CHANGING_METHODS
    return instruction.opname in _ITEM_CHANGES


def _start(instruction: dis.Instruction) -> tuple[int | None, int | None]:
    position = instruction.positions or dis.Positions()
    return position.lineno, position.col_offset


def _steps(instructions: list[dis.Instruction], start: int) -> tuple[Step, ...]:
    steps = []
    for instruction, following in pairwise(instructions[start:]):
        if instruction.opname in _ATTRIBUTE:
            steps.append(Step(instruction.argval, is_attribute=True))
        elif instruction.opname in _CONSTANT and _is_subscript(following):
            steps.append(Step(instruction.argval, is_attribute=False))
        elif not (steps and _is_subscript(instruction)):
            break
    return tuple(steps)


def _is_subscript(instruction: dis.Instruction) -> bool:
    # Since Python 3.14, it is a binary operator.
    return instruction.opname == "BINARY_SUBSCR" or instruction.argrepr == "[]"


def _blocks(code: CodeType) -> Iterator[list[dis.Instruction]]:
    """Yield the instructions of the code, and of each function or comprehension in it."""
    yield _instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _blocks(constant)


def _instructions(code: CodeType) -> list[dis.Instruction]:
    instructions = dis.get_instructions(code)
    return [instruction for instruction in instructions if instruction.opname not in _LAYOUT]

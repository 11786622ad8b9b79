"""Check that tests inject dependencies instead of patching the project's modules.

A test that needs a patch indicates a missing parameter. Third-party code may be patched.
"""

import ast
import importlib
import types
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
OURS = ("gradsharding", "gradsharding_reducer")

EXEMPT = TESTS / "simulation/determinism.py"
"""It removes threads and sockets everywhere, which would take a parameter through every layer."""


def resolve(names, node):
    """Resolve a dotted expression that starts at a project import, or return None."""
    if isinstance(node, ast.Name):
        return names.get(node.id)
    if isinstance(node, ast.Attribute):
        return getattr(resolve(names, node.value), node.attr, None)
    return None


def imported(tree, target):
    """Map the names in ``target`` to the objects that a file imports from the project."""
    used = {node.id for node in ast.walk(target) if isinstance(node, ast.Name)}
    names = {}
    for node in ast.walk(tree):
        if (
            not isinstance(node, ast.ImportFrom)
            or (node.module or "").partition(".")[0] not in OURS
        ):
            continue
        for alias in node.names:
            if (alias.asname or alias.name) not in used:
                continue
            module = importlib.import_module(node.module)
            if not hasattr(module, alias.name):
                importlib.import_module(f"{node.module}.{alias.name}")
            names[alias.asname or alias.name] = getattr(module, alias.name)
    return names


def is_ours(thing):
    """Check whether an object is a project module or a class defined in one."""
    name = (
        thing.__name__ if isinstance(thing, types.ModuleType) else getattr(thing, "__module__", "")
    )
    return isinstance(thing, types.ModuleType | type) and name.partition(".")[0] in OURS


def replaced(tree):
    """Yield (name, line) for each patch of a project module or class.

    Only the import that a patch refers to is loaded. Others may need an optional package.
    """
    for node in ast.walk(tree):
        if (
            not isinstance(node, ast.Call)
            or not isinstance(node.func, ast.Attribute)
            or not node.args
        ):
            continue
        on_object = node.func.attr == "object" and isinstance(
            node.func.value, ast.Attribute | ast.Name
        )
        if node.func.attr not in ("setattr", "patch") and not on_object:
            continue
        target = node.args[0]
        if isinstance(target, ast.Constant) and isinstance(target.value, str):
            path, _, name = target.value.rpartition(".")
            if path.partition(".")[0] in OURS:
                yield name, node.lineno
        elif (
            len(node.args) > 1
            and isinstance(node.args[1], ast.Constant)
            and is_ours(resolve(imported(tree, target), target))
        ):
            yield node.args[1].value, node.lineno


def test_no_test_patches_project_code():
    found = {}
    for path in sorted(TESTS.rglob("*.py")):
        if path == EXEMPT:
            continue
        text = path.read_text()
        if "setattr(" in text or "patch" in text:
            where = path.relative_to(TESTS).as_posix()
            found |= {(where, name): line for name, line in replaced(ast.parse(text))}
    places = [f"{where}:{line} replaces {name}" for (where, name), line in found.items()]
    assert not places, (
        f"{'; '.join(places)}: give the code a parameter or a settings object, and hand it in"
    )


@pytest.mark.parametrize(
    "line",
    [
        'monkeypatch.setattr(memory, "MIN_PART", 1)',
        'monkeypatch.setattr("gradsharding._coordinator.planning.sizing.memory.MIN_PART", 1)',
        'patch.object(memory, "MIN_PART", 1)',
        'mock.patch("gradsharding._coordinator.planning.sizing.memory.MIN_PART", 1)',
        'monkeypatch.setattr(sizing.memory, "MIN_PART", 1)',
    ],
)
def test_detects_each_patching_style(line):
    text = f"from gradsharding._coordinator.planning import sizing\nfrom gradsharding._coordinator.planning.sizing import memory\n{line}\n"
    assert list(replaced(ast.parse(text))) == [("MIN_PART", 3)]


@pytest.mark.parametrize(
    "line",
    [
        'monkeypatch.setattr(memory.json, "loads", 1)',
        'setattr(thing, "MIN_PART", 1)',
        'client.patch("name", 1)',
    ],
)
def test_ignores_third_party_patches(line):
    assert (
        list(
            replaced(
                ast.parse(
                    f"from gradsharding._coordinator.planning import plan as memory\n{line}\n"
                )
            )
        )
        == []
    )

"""Check that the files and names cited by the contributor documentation exist."""

import ast
import re
import tomllib
from functools import cache
from pathlib import Path

import pytest

import gradsharding

ROOT = Path(__file__).resolve().parents[2]
CODE_GUIDES = ["CONTRIBUTING.md", "contributing/extending.md"]
PAGES = [*CODE_GUIDES, "docs/concepts/architecture.md", "contributing/testing.md"]
BASES = [ROOT, ROOT / "operator" / "gradsharding", ROOT / "reducer_image"]
"""The directories that a cited path may be relative to."""

NAMED = re.compile(r"`((?:[\w.-]+/)+|(?:[\w.-]+/)*[\w.-]+\.(?:py|md|yaml|toml))(?::([\w.]+))?`")
"""A directory with a trailing slash or a file, optionally followed by ``:name``."""


def named(page):
    return sorted(set(NAMED.findall((ROOT / page).read_text())))


def place(path):
    return next((base / path for base in BASES if (base / path).exists()), None)


@cache
def names_in(file):
    """Dotted names of the functions, classes, methods and constants of a file."""
    found = set()

    def walk(body, prefix):
        for node in body:
            if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                found.add(prefix + node.name)
            if isinstance(node, ast.ClassDef):
                walk(node.body, f"{prefix}{node.name}.")
            targets = (
                [node.target] if isinstance(node, ast.AnnAssign) else getattr(node, "targets", [])
            )
            found.update(prefix + target.id for target in targets if isinstance(target, ast.Name))

    walk(ast.parse(file.read_text()).body, "")
    return found


@pytest.mark.parametrize("page", PAGES)
def test_cited_code_exists(page):
    missing = []
    for path, name in named(page):
        file = place(path)
        if file is None or (name and name not in names_in(file)):
            missing.append(f"{path}:{name}" if name else path)
    assert not missing, f"{page} cites code that does not exist"


def test_pages_cite_code():
    """Guard against a pattern that matches nothing."""
    assert all(len(named(page)) > 15 for page in CODE_GUIDES)
    assert all(any(name for _, name in named(page)) for page in CODE_GUIDES)


def test_layer_table_matches_import_contract():
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"][
        "contracts"
    ]
    (layers,) = [contract["layers"] for contract in contracts if contract["type"] == "layers"]
    page = (ROOT / "CONTRIBUTING.md").read_text()
    packages_by_layer = {}
    for layer, package in re.findall(r"^\| (\d+) \| `(\w+)` \|", page, re.MULTILINE):
        packages_by_layer.setdefault(int(layer), []).append(package)
    from_the_top = sorted(packages_by_layer, reverse=True)
    drawn = [sorted(packages_by_layer[layer]) for layer in from_the_top]
    assert drawn == [sorted(layer.replace("gradsharding.", "").split(" | ")) for layer in layers]


def test_public_modules_are_those_of_the_python_reference():
    reference = (ROOT / "docs/reference/python.md").read_text()
    documented = set(re.findall(r"(?m)^::: gradsharding\.(\S+)", reference))
    page = (ROOT / "CONTRIBUTING.md").read_text()
    packages = re.findall(r"`(\w+)` \| Yes \|", page)
    submodules = re.findall(r"\| `(\w+\.\w+)` \|", page)
    assert {*packages, *submodules} == documented
    assert set(re.findall(r"``([\w.]+)``", gradsharding.__doc__)) == documented

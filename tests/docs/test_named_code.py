"""Check that the files and names cited by the contributor documentation exist."""

import ast
import re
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


def test_map_names_everything_in_the_package():
    page = (ROOT / "CONTRIBUTING.md").read_text()
    layout = page.partition("## Layout")[2].partition("\n## ")[0]
    named = {name.rstrip("/") for name in re.findall(r"`([\w./]+)`", layout)}
    package = ROOT / "operator/gradsharding"
    folders = [*package.glob("*/__init__.py"), *package.glob("_*/*/__init__.py")]
    found = {file.parent.name for file in folders} | {
        file.name for file in package.glob("[a-z]*.py")
    }
    assert found - named == set()


def test_package_names_the_modules_of_the_python_reference():
    reference = (ROOT / "docs/reference/python.md").read_text()
    documented = set(re.findall(r"(?m)^::: gradsharding\.(\S+)", reference))
    assert set(re.findall(r"``([\w.]+)``", gradsharding.__doc__)) == documented

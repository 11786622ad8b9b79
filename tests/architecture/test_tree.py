"""Check repository conventions that ruff, mypy and import-linter do not cover."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.offenders import assert_none, relative

ROOT = Path(__file__).parents[2]
PACKAGES = [ROOT / "operator/gradsharding", ROOT / "reducer_image/gradsharding_reducer"]
MODULES = [path for package in PACKAGES for path in sorted(package.rglob("*.py"))]

VAGUE = {"utils", "util", "helpers", "common", "manager", "misc"}
SHADOWING = {"http", "types", "select", "queue", "round"}
# These send a user's functions to a trial's workers, over a pipe and never through a store.
SENDERS = tuple(
    f"trials/workers/{name}.py"
    for name in ("arrays", "child_processes", "contents", "packing", "pickler", "process_settings")
)


@pytest.fixture(scope="module")
def tracked():
    """Return the names of all files tracked by git."""
    return subprocess.run(
        ["git", "ls-files"], cwd=ROOT, check=True, capture_output=True, text=True
    ).stdout.split()


@pytest.fixture(scope="module")
def trees():
    """Map the file name of each module to its syntax tree."""
    assert MODULES
    return {relative(path): ast.parse(path.read_text()) for path in MODULES}


@pytest.fixture(scope="module")
def imports(trees):
    """Return the place and the dotted name of everything that a module imports."""
    found = []
    for file, tree in trees.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if getattr(node, "module", None) else ""
                found += [(f"{file}:{node.lineno}", prefix + alias.name) for alias in node.names]
    return found


def test_operator_directory_is_not_a_package():
    """An __init__.py would shadow the standard library's operator module at the repository root."""
    assert not (ROOT / "operator/__init__.py").exists()
    assert list((ROOT / "operator").glob("*.py")) == []
    done = subprocess.run(
        [sys.executable, "-c", "import operator; operator.add"], cwd=ROOT, check=False
    )
    assert done.returncode == 0


def test_modules_have_specific_names():
    assert_none(relative(path) for path in MODULES if path.stem in VAGUE | SHADOWING)


def test_modules_have_docstrings(trees):
    assert_none(file for file, tree in trees.items() if not ast.get_docstring(tree))


def test_no_dynamic_imports(trees):
    """The import contracts cannot see them. Only loading a user's function needs them."""
    importers = ("import_module", "__import__", "spec_from_file_location")
    assert_none(
        f"{file}:{node.lineno}"
        for file, tree in trees.items()
        for node in ast.walk(tree)
        if getattr(node, "id", getattr(node, "attr", "")) in importers
        and not str(file).endswith(("joining/loading.py", *SENDERS))
    )


def test_no_imports_of_unsafe_serializers(imports):
    assert_none(
        f"{place}: {name}"
        for place, name in imports
        if {"pickle", "shelve", "marshal"} & set(name.split("."))
        # PyTorch's restricted loader raises this error. Importing it loads no pickle.
        and name != "pickle.UnpicklingError"
        and not place.partition(":")[0].endswith(SENDERS)
    )


def test_examples_import_only_public_modules():
    assert_none(
        f"{relative(path)}: {found.group()}"
        for path in (ROOT / "examples").rglob("*.py")
        for found in re.finditer(r"gradsharding\.(_\w+|cli\b|kube\b)", path.read_text())
    )


@pytest.mark.parametrize(
    ("folder", "logger"),
    [
        ("_site/transport", "gradsharding.client"),
        ("_site/federation", "gradsharding.client"),
        ("_coordinator/series", "gradsharding.series"),
        ("_coordinator/members", "gradsharding.members"),
        ("_coordinator/evaluation", "gradsharding.evaluation"),
    ],
)
def test_packages_log_under_their_documented_names(folder, logger):
    sources = [path.read_text() for path in (PACKAGES[0] / folder).rglob("*.py")]
    names = re.findall(r"getLogger\((.*?)\)", "".join(sources))
    assert names
    assert_none(name for name in names if not name.startswith(f'"{logger}'))


def test_no_imports_of_private_kopf_modules(imports):
    """They change without notice."""
    assert_none(f"{place}: {name}" for place, name in imports if name.startswith("kopf._"))


def test_no_registry_hosts_or_home_paths(tracked):
    """Package host addresses and home directories would make the repository non-portable."""
    forbidden = re.compile(
        r"pypi\.org|pythonhosted|proxy\.golang|registry\.npmjs|/root/|/home/[a-z]"
    )
    offenders = []
    for name in tracked:
        path = ROOT / name
        if (
            path.suffix in {".pem", ".png"}
            or not path.is_file()
            or path.name in {"test_tree.py", "test_docs.py"}
        ):
            continue
        found = forbidden.search(path.read_text(errors="replace"))
        if found:
            offenders.append(f"{name}: {found.group()}")
    assert_none(offenders)


def test_reducer_lock_contains_only_numpy_and_cryptography():
    lock = (ROOT / "requirements/reducer.lock").read_text()
    names = set(re.findall(r"^([a-z0-9._-]+)==", lock, re.MULTILINE))
    assert names == {"numpy", "cryptography", "cffi", "pycparser"}


@pytest.mark.parametrize("recipe", ["pyproject.toml", "operator/Dockerfile"])
def test_wheel_and_image_put_the_reducer_lock_beside_its_reader(recipe):
    """A checkout falls back to requirements/, so only an installation would miss the lock."""
    (folder,) = re.findall(r"(gradsharding/[\w/]+)/reducer\.lock", (ROOT / recipe).read_text())
    assert 'with_name("reducer.lock")' in (ROOT / "operator" / folder / "package.py").read_text()

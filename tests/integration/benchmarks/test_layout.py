"""Check the import structure of the benchmarks, and the command that runs them."""

import ast
import graphlib
import re
import subprocess
import sys
from functools import cache

import pytest
from benchmarks.catalog import SUITES
from harness.backend import ROOT

BENCHMARKS = ROOT / "benchmarks"
LAYERS = {"harness": 0, "baselines": 1, "analysis": 2, "reporting": 3, "suites": 4, "aws": 4}


@cache
def imports():
    """Return the benchmark modules that each module imports, at any depth of nesting."""
    paths = {
        ".".join(p.relative_to(BENCHMARKS).with_suffix("").parts): p
        for p in BENCHMARKS.rglob("*.py")
    }
    graph = {}
    for module, path in paths.items():
        names = set()
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                names |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                parent = module.split(".")[: -node.level] if node.level else []
                base = ".".join([*parent, *filter(None, [node.module])])
                names |= {base, *(f"{base}.{alias.name}" for alias in node.names)}
        graph[module] = names & paths.keys()
    return graph


def test_imports_have_no_cycle():
    assert "harness.results" in imports()["reporting.pages"]
    graphlib.TopologicalSorter(imports()).prepare()


def test_packages_import_only_lower_layers():
    for module, names in imports().items():
        package = module.partition(".")[0]
        for name in names:
            other = name.partition(".")[0]
            assert other in LAYERS, f"{module} imports the top-level module {name}"
            assert other == package or LAYERS[other] < LAYERS.get(package, 5), (
                f"{module} imports {name}"
            )


def test_command_without_a_name_lists_the_suites():
    output = subprocess.check_output([sys.executable, "-m", "benchmarks"], cwd=ROOT, text=True)
    words = " ".join(output.split())
    for name, suite in SUITES.items():
        assert f"{name} {suite.question} {suite.takes}" in words


def test_unknown_suite_is_rejected(launch):
    status, output = launch("groth")
    assert status == 2
    assert "'groth'" in output
    assert "growth" in output


def test_documented_commands_name_existing_suites():
    files = [ROOT / "Makefile", ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    files += ROOT.glob("contributing/**/*.md")
    text = "".join(file.read_text() for file in files)
    names = set(re.findall(r"-m benchmarks ([a-z_]+)", text))
    assert "growth" in names
    assert names <= SUITES.keys()


@pytest.mark.parametrize("suite", SUITES)
def test_suite_prints_help(launch, suite):
    status, output = launch(suite, "--help")
    assert status == 0
    assert f"usage: python -m benchmarks {suite}" in output


@pytest.mark.parametrize(
    ("suite", "option", "value"),
    [
        ("growth", "--folder", "/no/where"),
        ("peaks", "--folder", "/no/where"),
        ("growth", "--repeats", "-7"),
        ("methods", "--repeats", "-7"),
        ("peaks", "--output", "/no/where/peaks.json"),
        ("reducer", "--output", "/"),
    ],
)
def test_invalid_option_is_rejected(launch, suite, option, value):
    status, output = launch(suite, f"{option}={value}")
    assert status == 2
    assert option in output.splitlines()[-1]
    assert value in output.splitlines()[-1]

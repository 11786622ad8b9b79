"""Check the import structure of the benchmarks, and their launchers."""

import ast
import graphlib
from functools import cache

import pytest
from harness.backend import ROOT

BENCHMARKS = ROOT / "benchmarks"
LAYERS = {"harness": 0, "baselines": 1, "analysis": 2, "reporting": 3, "suites": 4, "aws": 4}
LAUNCHERS = sorted(path.stem for path in BENCHMARKS.glob("*.py"))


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
            assert other in LAYERS, f"{module} imports the launcher {name}"
            assert other == package or LAYERS[other] < LAYERS.get(package, 5), (
                f"{module} imports {name}"
            )


def test_readme_lists_every_launcher():
    readme = (BENCHMARKS / "README.md").read_text()
    assert len(LAUNCHERS) == 33
    assert [name for name in LAUNCHERS if f"`{name}.py" not in readme] == []


@pytest.mark.parametrize("script", LAUNCHERS)
def test_launcher_prints_help(launch, script):
    status, output = launch(script, "--help")
    assert status == 0
    assert f"benchmarks/{script}.py" in output


@pytest.mark.parametrize(
    ("script", "option", "value"),
    [
        *(
            (name, "--folder", "/no/where")
            for name in ("bench_paper", "growth", "median", "peaks", "training")
        ),
        *(
            (name, "--repeats", "-7")
            for name in ("bench_paper", "growth", "methods", "flower_server")
        ),
        ("join", "--output", "/no/where/join.json"),
        ("reducer", "--output", "/"),
    ],
)
def test_invalid_option_is_rejected(launch, script, option, value):
    status, output = launch(script, f"{option}={value}")
    assert status == 2
    assert option in output.splitlines()[-1]
    assert value in output.splitlines()[-1]

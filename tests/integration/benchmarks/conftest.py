"""Make the benchmark packages importable, and share one store between the tests that need it."""

import json
import runpy
import sys
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).parents[3] / "benchmarks"

# Appended, so that the benchmark packages cannot shadow other modules.
sys.path.append(str(BENCHMARKS))
sys.path.append(str(BENCHMARKS.parent))


@pytest.fixture(scope="module")
def backend(tmp_path_factory):
    """A running store and capped functions. Mark its tests with ``xdist_group("benchmarks")``.

    The scope is the module, so that neither the store nor the functions' cgroup outlives its tests.
    """
    from harness.backend import local_backend
    from harness.functions import Functions

    if sys.platform != "linux":
        pytest.skip("needs Linux memory cgroups")
    try:
        with Functions():
            pass
    except SystemExit:
        pytest.skip("no permission to create memory cgroups")
    with local_backend(tmp_path_factory.mktemp("benchmarks")) as running:
        yield running


@pytest.fixture
def launch(monkeypatch, capsys):
    """Return a function that runs a suite and returns its exit status and output."""

    def run(suite, *arguments):
        monkeypatch.setattr("sys.argv", ["benchmarks", suite, *arguments])
        with pytest.raises(SystemExit) as exited:
            runpy.run_module("benchmarks", run_name="__main__")
        return exited.value.code or 0, "".join(capsys.readouterr())

    return run


@pytest.fixture
def render_run():
    """Return a function that renders one run of a component benchmark, and checks that no figure is missing."""
    from reporting import formatting, pages

    def render(name, run, version=None):
        run = json.loads(json.dumps(run))
        run["surroundings"]["machine"] = "another machine"
        text = pages.render(f"micro/{name}.md", micro={name: [run]})
        assert formatting.MISSING not in text
        assert run["surroundings"]["machine"] in text
        assert (version or run["surroundings"]["release"]) in text
        return text

    return render


@pytest.fixture
def smoke(launch, tmp_path):
    """Return a function that runs a component benchmark, and returns the stored run."""

    def run(name, *arguments, statuses=(0,)):
        file = tmp_path / "run.json"
        status, output = launch(name, *arguments, f"--output={file}")
        assert status in statuses, output
        (stored,) = json.loads(file.read_text())
        published = BENCHMARKS / f"results/micro/{name}.json"
        if published.exists():  # A run replaces the one that has the same options.
            first, *_ = json.loads(published.read_text())
            assert stored["options"].keys() == first["options"].keys()
        return stored

    return run

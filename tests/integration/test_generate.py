"""``make generate`` restores each kind of generated file, and writes no released fixture."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = ("benchmarks", "crds", "docs", "helm", "scripts", "tests")
# A file of each generator, and a text after which its content is generated.
GENERATED = {
    "crds/aggregationseries.yaml": "Do not edit.\n",
    "docs/benchmarks/cost.md": "\n",
    "docs/reference/cli.md": "\n",
    "docs/reference/combinations.md": " -->\n",
    "docs/reference/conditions.md": " -->\n",
    "docs/reference/series.md": "\n",
    "docs/reference/store-checks.md": "\n",
    "helm/gradsharding-site/README.md": "`make generate` -->\n",
    "helm/gradsharding/files/aggregationrounds.yaml": "\n",
    "helm/gradsharding/files/aggregationseries.yaml": "\n",
    "tests/golden/stored/help/gradsharding.txt": "\n",
}


@pytest.fixture
def tree(tmp_path):
    """A copy of the files that the generators read and write."""
    for name in FOLDERS:
        shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    return tmp_path


def fixture_write_times(tree):
    return {file: file.stat().st_mtime_ns for file in tree.glob("tests/compatibility/**/*.json")}


def test_generate_restores_stale_files_and_writes_no_released_fixture(tree):
    current = {name: (tree / name).read_text("utf-8") for name in GENERATED}
    for name, start in GENERATED.items():
        assert start in current[name]
        (tree / name).write_text(current[name].replace(start, f"{start}# stale\n", 1), "utf-8")
    write_times = fixture_write_times(tree)
    assert write_times

    subprocess.run([sys.executable, tree / "scripts/generate.py"], check=True)

    stale = [name for name in GENERATED if (tree / name).read_text("utf-8") != current[name]]
    assert stale == []
    assert fixture_write_times(tree) == write_times

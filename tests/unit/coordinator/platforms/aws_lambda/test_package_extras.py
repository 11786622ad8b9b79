"""The kernels and the bytecode in the deployment package, and how the command reports them."""

import json
import subprocess
import sys
import zipfile
from functools import partial

import pytest

from gradsharding._coordinator.platforms.aws_lambda.package import (
    Target,
    build,
    compile_entries,
    find_interpreter,
)
from gradsharding.cli import main
from gradsharding.cli.wiring import Wiring

HERE = f"{sys.version_info.major}.{sys.version_info.minor}"
build_without_numpy = partial(build, fetch=lambda pins, target, directory: None)


@pytest.mark.parametrize(
    ("arch", "library", "name"),
    [("x86_64", "libkernels-x86_64.so", "avx2"), ("arm64", "libkernels-aarch64.so", "neon")],
)
def test_package_has_only_the_kernels_of_its_target(tmp_path, arch, library, name):
    built = build_without_numpy(tmp_path, Target("3.99", arch))
    with zipfile.ZipFile(built.path) as archive:
        found = [name for name in archive.namelist() if name.endswith((".so", ".pyc"))]
    assert found == [f"gradsharding_reducer/kernels/{library}"]
    assert (built.kernels, built.has_bytecode) == (name, False)


@pytest.mark.parametrize("library", [None, b"built from other sources"], ids=["missing", "stale"])
def test_command_warns_without_kernels(tmp_path, capsys, library):
    if library:
        (tmp_path / "libkernels-x86_64.so").write_bytes(library)
    wiring = Wiring(build=partial(build_without_numpy, kernel_directory=tmp_path))
    assert main(["lambda", "package", "--out", str(tmp_path), "--json"], wiring) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["kernels"] == "numpy"
    assert "warning" in err
    assert "kernels/build.py" in err


def test_bytecode_is_reproducible_and_used_without_its_source(tmp_path):
    entries = {"a/b.py": b"def f(x): return x in {'p', 'q', 'r'}\n", "a/data.txt": b"x"}
    bytecode = compile_entries(entries, HERE)
    assert list(bytecode) == [f"a/__pycache__/b.{sys.implementation.cache_tag}.pyc"]
    assert compile_entries(entries, HERE) == bytecode
    (tmp_path / "a/__pycache__").mkdir(parents=True)
    for name, body in (bytecode | {"a/b.py": b"raise SystemExit(1)"}).items():
        (tmp_path / name).write_bytes(body)
    subprocess.run(
        [sys.executable, "-c", "import a.b; assert a.b.f('p')"], cwd=tmp_path, check=True
    )


@pytest.mark.parametrize("script", ["exit 127", f'exec "{sys.executable}" "$@"'])
def test_broken_or_misnamed_interpreter_is_skipped(tmp_path, monkeypatch, script):
    (tmp_path / "python3.99").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "python3.99").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert find_interpreter("3.99") is None

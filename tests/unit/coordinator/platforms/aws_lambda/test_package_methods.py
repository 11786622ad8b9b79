"""The files of custom methods in the deployment package."""

import json
import zipfile
from functools import partial

import pytest
from support.custom_rounds import EXAMPLES

from gradsharding._coordinator.platforms.aws_lambda import package
from gradsharding.cli import main
from gradsharding.cli.wiring import Wiring

FEDNOVA = EXAMPLES / "fednova.py"
QFEDAVG = EXAMPLES / "qfedavg.py"


@pytest.fixture
def run(tmp_path, capsys):
    """Package these files without NumPy; return the exit code and the result."""
    wiring = Wiring(build=partial(package.build, fetch=lambda *_: None))

    def run_with(*files):
        options = [f"--method={file}" for file in files]
        code = main(["lambda", "package", f"--out={tmp_path}/out", "--json", *options], wiring)
        return code, json.loads(capsys.readouterr().out)

    return run_with


def test_package_has_the_exact_files_in_any_order(run):
    _, first = run(FEDNOVA, QFEDAVG)
    _, second = run(f"{QFEDAVG}:qfedavg", FEDNOVA, FEDNOVA)
    assert first["code_sha256"] == second["code_sha256"]
    with zipfile.ZipFile(second["path"]) as archive:
        for file in (FEDNOVA, QFEDAVG):
            assert archive.read(f"custom_methods/{file.name}") == file.read_bytes()


@pytest.mark.parametrize(
    ("name", "source", "text"),
    [
        ("absent.py", None, "cannot read"),
        ("method.ipynb", "", "must end in .py"),
        ("method.py", "def method(", "not valid Python"),
        ("method.py", "import torch", "imports torch at line 1"),
        ("method.py", "print('noise'); 1 / 0", "ZeroDivisionError"),
        ("fednova.py", "", "two different files"),
    ],
)
def test_unusable_file_is_rejected_before_the_build(run, tmp_path, name, source, text):
    if source is not None:
        (tmp_path / name).write_text(source)
    code, result = run(FEDNOVA, tmp_path / name)
    assert code == 2
    assert text in result["message"]
    assert not (tmp_path / "out").exists()

"""Workers get the state of the user's own code, and not that of libraries."""

import json
import sys
from importlib import import_module

import numpy as np
import pytest

from gradsharding._tools.trials.user_code.ownership import is_own, is_own_file


def test_libraries_are_not_own():
    libraries = [np, json, sys, pytest, import_module("gradsharding.trials")]
    assert [library for library in libraries if is_own(vars(library))] == []


@pytest.mark.parametrize(
    ("module", "file", "expected"),
    [
        ("project.steps", "editable/src/project/steps.py", True),
        ("helpers", "scripts/helpers.py", True),
        ("library.steps", "target/library/steps.py", False),
        ("library", "venv/site-packages/library.py", False),
        ("torch.nn", "editable/src/torch/nn.py", False),
        ("kernels", "scripts/kernels.so", False),
    ],
)
def test_place_of_a_file_decides(tmp_path, monkeypatch, module, file, expected):
    for folder in ("target", "scripts"):
        (tmp_path / folder / "library-1.0.dist-info").mkdir(parents=True)
    for folder in ("editable/src", "target", "scripts"):
        monkeypatch.syspath_prepend(tmp_path / folder)

    assert is_own_file(module, str(tmp_path / file)) == expected

"""``FILE.py:NAME`` and ``MODULE:NAME`` name a user's function."""

import site
import sys
from pathlib import Path

import pytest

from gradsharding._site.joining.errors import SetupError
from gradsharding._site.joining.loading import load_function

CODE = """
calls = []
def train(weights, site): calls.append(site)
def score(weights): return calls
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    for name in ("mine", "neighbor", "site_"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("source", ["mine.py", "./mine.py", "mine"])
def test_functions_of_one_file_share_its_module(source):
    Path("mine.py").write_text(CODE)
    load_function(f"{source}:train")({}, "north")
    assert load_function("mine.py:score", "--test")({}) == ["north"]


def test_file_imports_its_neighbor_and_replaces_no_module():
    Path("code").mkdir()
    Path("code/neighbor.py").write_text(CODE)
    Path("code/site.py").write_text("from neighbor import train")
    assert load_function("code/site.py:train").__module__ == "neighbor"
    assert sys.modules["site"] is site


@pytest.mark.parametrize(
    ("reference", "code", "named"),
    [
        ("mine.py", CODE, "FILE.py:FUNCTION"),
        ("other.py:train", CODE, "no file"),
        ("mine.py:fit", CODE, "defines score, train"),
        ("mine.py:calls", CODE, "no function 'calls'"),
        ("mine.py:score", CODE, "weights, site"),
        ("mine.py:train", "def train(", "SyntaxError"),
        ("mine.py:train", "raise SystemExit(0)", "__main__"),
    ],
)
def test_wrong_reference_is_explained(reference, code, named):
    Path("mine.py").write_text(code)
    with pytest.raises(SetupError, match=named):
        load_function(reference)


def test_annotations_need_not_be_defined():
    Path("mine.py").write_text("def train(weights: Weights, site: Site | None): return 3")
    assert load_function("mine.py:train")({}, "north") == 3

"""Scripts that use child processes, annotations and lazy imports give the right model."""

import sys

import pytest
from support.trial_scripts import model_of

pytestmark = pytest.mark.server

CHILD = """
import multiprocessing, os

def step():
    site = os.environ["GRADSHARDING_SITE"]
    print("child of", site, flush=True)
    return 10 * hasattr(os, "is_inherited") + (1 if site == "site-0" else 2)

def train(weights, site):
    os.is_inherited = True  # only by a forked child
    context = multiprocessing
    {choice}
    with context.Pool(1) as pool:
        return {{"w": weights["w"] + pool.apply(step)}}, 1
"""

ANNOTATED = """
import threading, xml
from annotationlib import Format, get_annotations
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, NamedTuple, get_type_hints

if TYPE_CHECKING:
    import xml.checked_only
    from checked_only import Weights

unused_and_not_picklable = threading.Lock()

class Settings:
    rate: float = 0.5

@dataclass
class Batch:
    weights: Weights
    size: int = 3

@dataclass
class Node:
    parent: Node | None = None

class Pair(NamedTuple):
    weights: Weights
    count: int

def train(weights: Weights, site: xml.checked_only.Site) -> Weights:
    assert get_annotations(Settings) == {"rate": float}
    assert get_annotations(Batch, format=Format.STRING) == {"weights": "Weights", "size": "int"}
    assert [field.name for field in fields(Batch)] == ["weights", "size"]
    assert get_type_hints(Node) == {"parent": Node | None}
    return Pair({"w": weights["w"] + Settings.rate * Batch(weights).size}, 1)
"""

LAZY = """
lazy import helpers, optional_and_missing
lazy import xml.dom.minidom
lazy import xml.sax.saxutils
lazy from fractions import Fraction
import options

options.STEP = 3

def train(weights, site):
    try:
        optional_and_missing.log()
    except ImportError:
        pass
    assert xml.dom.minidom.parseString(f"<a>{xml.sax.saxutils.escape('<')}</a>")
    assert helpers.environ["GRADSHARDING_SITE"] == site.name
    return {"w": weights["w"] + float(Fraction(helpers.step(), 2))}, 1
"""

LAZY_HELPERS = """
lazy import options, optional_and_missing
lazy from os import environ

def step():
    return options.STEP
"""


@pytest.mark.parametrize(
    ("choice", "workers", "expected"),
    [
        pytest.param("", 1, 1.5, id="default"),
        pytest.param("context = context.get_context('forkserver')", 0, 1.5, id="forkserver"),
        pytest.param(
            "context.get_start_method(allow_none=True) or context.set_start_method('fork')",
            1,
            11.5,
            id="fork",
        ),
    ],
)
def test_each_child_belongs_to_its_own_site(tmp_path, choice, workers, expected):
    assert model_of(CHILD.format(choice=choice), tmp_path, workers) == expected
    for site in ("site-0", "site-1") if workers else ():
        (log,) = tmp_path.rglob(f"{site}.log")
        lines = log.read_text().splitlines()
        assert [line for line in lines if line.startswith("child of")] == [f"child of {site}"]


def test_annotations_arrive_and_need_not_be_defined(tmp_path):
    assert model_of(ANNOTATED, tmp_path) == 1.5


@pytest.mark.skipif(sys.version_info < (3, 15), reason="the syntax of Python 3.15")
def test_lazy_imports_work_in_the_script_and_its_modules(tmp_path):
    (tmp_path / "helpers.py").write_text(LAZY_HELPERS)
    (tmp_path / "options.py").write_text("STEP = 1")
    assert model_of(LAZY, tmp_path) == 1.5

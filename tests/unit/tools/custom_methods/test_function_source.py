"""A function of a notebook, script or module becomes a file that computes the same."""

import runpy
import sys

import numpy as np
import pytest
from IPython.core.compilerop import CachingCompiler

from gradsharding._tools.custom_methods.function_source import source_of
from gradsharding._tools.trials.user_code.ownership import is_own
from gradsharding.errors import ResourceError
from gradsharding_reducer.custom.loading import run_source

DELTAS = np.array([[1.0, -8.0], [3.0, 2.0]])


def run_cells(*cells):
    """Keep the cells' text where IPython does, and return the function ``method``."""
    namespace = {"__name__": "__main__"}
    for number, cell in enumerate(cells):
        exec(compile(cell, CachingCompiler().cache(cell, number), "exec"), namespace)
    return namespace["method"]


def written(function):
    source = source_of(function, is_own)
    copy = vars(run_source(source.encode(), "written.py"))[function.__name__]
    np.testing.assert_array_equal(copy(DELTAS), function(DELTAS))
    return source


def test_file_has_only_what_the_function_uses_in_its_latest_version():
    method = run_cells(
        "import json, numpy as np\nfrom numpy.linalg import norm as length\nLIMIT = 1",
        "def clip(x):\n    return x",
        "def method(deltas):\n    # Robust.\n    return np.mean(clip(deltas), 0) * length([2])",
        "LIMIT = 2.5\ndef clip(x):\n    return x.clip(-LIMIT, LIMIT)\nunused = np.zeros(9)",
    )
    assert written(method).split("\n\n\n") == [
        (
            "from __future__ import annotations\n\n"
            "from numpy.linalg import norm as length\nimport numpy as np\n\nLIMIT = 2.5"
        ),
        "def clip(x):\n    return x.clip(-LIMIT, LIMIT)",
        "def method(deltas):\n    # Robust.\n    return np.mean(clip(deltas), 0) * length([2])\n",
    ]


@pytest.mark.parametrize(
    "cell",
    [
        (
            "def make(k, rate):\n def inner(d, *, rate=rate):\n  return k * rate * d[0]\n return inner\n"
            "method = make(2, 3)"
        ),
        "RATE = 2\ndef method(d, *, rate=RATE):\n return rate * d[0]\nRATE = 3",
        "def make():\n def inner(d):\n  return d[0] * len('''a\n  b''')\n return inner\nmethod = make()",
        (
            "def old(d):\n return d[1]\nalias = old\ndef old(d):\n return d[0]\n"
            "def method(d):\n return alias(d) - old(d)"
        ),
        "def method(d, *, n=2):\n return d[0] if n == 0 else 2 * method(d, n=n - 1)",
        "import pytest\ndef method(d: pytest.Item) -> pytest.Item:\n return d[0]",
        (
            "import numpy as np\nfrom numpy import inf, sign\nK = np.linspace(1, 2, 2)[1]\n"
            "def method(d, *, on=np.True_):\n return K * on * sign(d[0]).clip(-inf, 0)"
        ),
        (
            "C = {'a': [(2,)], 'b': {'y', 'x'}, 'c': None}\n"
            "def method(d):\n return [x * C['a'][0][0] * len(C['b']) for x in d[0]]"
        ),
        "def method(d):\n s = 0\n def add(r):\n  nonlocal s\n  s = s + r\n add(d[0])\n return s",
    ],
    ids=[
        "closure",
        "default",
        "string",
        "alias",
        "recursion",
        "annotation",
        "numpy",
        "containers",
        "nonlocal",
    ],
)
def test_written_function_computes_the_same(cell):
    written(run_cells(cell))


def test_sets_are_sorted():
    source = written(run_cells("S = set('hgfedcba')\ndef method(d):\n return d[0] * len(S)"))
    assert f"S = set({list('abcdefgh')})" in source


@pytest.mark.parametrize(
    ("cell", "named"),
    [
        ("method = lambda d: d[0]", "lambda"),
        ("f = lambda d: d[0]\ndef method(d):\n return f(d)", "uses f, which is a lambda"),
        ("import functools\nmethod = functools.partial(max, 1)", "partial"),
        ("class M:\n def __call__(self, d): pass\nmethod = M()", "type M"),
        ("class M: pass\ndef method(d):\n return M()", "uses M, which holds a class"),
        (
            "import numpy\nW = [numpy.ones(2)]\ndef f():\n return W\ndef method(d):\n return f()",
            "method uses f, which uses W, .* ndarray",
        ),
        ("import yaml as y\ndef method(d):\n return y", "uses y, .* yaml"),
        ("from yaml import dump\ndef method(d):\n return dump(d)", "uses dump, .* yaml"),
        ("def method(d):\n return absent", "absent, which is not defined"),
        ("def method(d):\n global n\n n = 1", "global"),
        ("def same(f):\n return f\n@same\ndef method(d): pass", "decorator"),
        (
            "def make(n):\n def f(d):\n  nonlocal n\n  n += 1\n return f\nmethod = make(0)",
            "nonlocal",
        ),
        ("import numpy\n@numpy.errstate()\ndef method(d): pass", "method method has a decorator"),
        (
            "from functools import cache\n@cache\ndef f(): pass\ndef method(d):\n return f()",
            "uses f, which has a decorator",
        ),
        ("pick = min\ndef method(d, *, f=pick):\n return f(d)\npick = max", "default pick"),
        ("exec('def method(d): pass')", "no source"),
        (
            (
                "K = 1\ndef f():\n return K\ndef make(K):\n def g(d):\n  return K * f()\n return g\n"
                "method = make(2)"
            ),
            "K, which has the same name",
        ),
    ],
)
def test_what_cannot_be_written_is_named(cell, named):
    with pytest.raises(ResourceError, match=named):
        source_of(run_cells(cell), is_own)


def test_helper_of_another_module_is_copied(tmp_path):
    (tmp_path / "helpers.py").write_text("K = 3\ndef scale(x):\n    return K * x\n")
    method = run_cells("def method(d):\n return scale(d[0])")
    method.__globals__["scale"] = runpy.run_path(str(tmp_path / "helpers.py"))["scale"]
    assert "K = 3" in written(method)


def test_file_that_was_edited_after_its_import_is_rejected(tmp_path):
    path = tmp_path / "own.py"
    path.write_text("def method(d):\n    return d[0] + d[1]\n")
    method = runpy.run_path(str(path))["method"]
    written(method)
    path.write_text("def method(d):\n    return d[0] - d[1]  # edited\n")
    with pytest.raises(ResourceError, match="reload"):
        source_of(method, is_own)


def test_function_that_has_moved_in_its_file_is_unchanged(tmp_path):
    path = tmp_path / "own.py"
    text = "def half(x):\n    return x / 2\ndef method(d):\n    return sum(half(x) for x in d)\n"
    path.write_text(text)
    method = runpy.run_path(str(path))["method"]
    before = written(method)
    path.write_text(f"# A note.\ndef method(d):\n    return d[0]\n{text}")
    assert written(method) == before


def test_running_script_may_be_edited_between_its_trials(tmp_path):
    path = tmp_path / "sweep.py"
    path.write_text("def method(d):\n    return d[0] + d[1]\n")
    method = runpy.run_path(str(path), run_name="__main__")["method"]
    before = written(method)
    path.write_text("def method(d):\n    return d[0] -")
    assert written(method) == before


@pytest.mark.skipif(sys.version_info < (3, 15), reason="the syntax of Python 3.15")
def test_lazy_import_is_written_as_an_import():
    method = run_cells("lazy import numpy as np\ndef method(d):\n return np.median(d, 0)")
    assert "\nimport numpy as np" in written(method)

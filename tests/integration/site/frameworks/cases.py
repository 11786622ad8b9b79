"""Assertions and a runner for the programs that test_torch.py starts, which have no pytest."""

import json
import re
import sys
import warnings
from contextlib import contextmanager
from pathlib import Path

import safetensors
import torch

from gradsharding.errors import ModelWarning, UpdateError


def rejected(pattern, function, *arguments, **options):
    try:
        function(*arguments, **options)
    except UpdateError as error:
        message = str(error)
    else:
        raise AssertionError(f"no UpdateError matching {pattern!r}")
    assert re.search(pattern, message), message


@contextmanager
def warned(code, pattern):
    """Expect exactly one ModelWarning."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        yield
    found = [one.message for one in caught if one.category is ModelWarning]
    assert [one.code for one in found] == [code], found
    assert re.search(pattern, found[0].message), found


def same(actual, expected):
    """Assert that two mappings have the same names, dtypes and values."""
    torch.testing.assert_close(dict(actual), dict(expected), rtol=0, atol=0)


def metadata(file):
    with safetensors.safe_open(file, "pt") as opened:
        return opened.metadata()


@contextmanager
def memory_below(limit):
    """Assert that the block adds less to the peak of resident memory, which only Linux can reset."""
    if sys.platform != "linux":
        yield
        return
    Path("/proc/self/clear_refs").write_text("5")
    before = process_figure("status", "VmHWM")
    yield
    added = (process_figure("status", "VmHWM") - before) * 1024
    assert added < limit, f"{added >> 20} MiB were added"


def process_figure(file, name):
    """Read a number about this process on Linux."""
    return int(re.search(rf"^{name}:\s*(\d+)", Path("/proc/self", file).read_text(), re.M)[1])


def run_cases(names, *, strict=Warning, report=True):
    """Run each ``case_*`` in a folder of its own. Warnings of the ``strict`` class are errors."""
    warnings.simplefilter("error", strict)
    cases = {name: case for name, case in names.items() if name.startswith("case_")}
    for name, case in cases.items():
        folder = Path(sys.argv[1], name)
        folder.mkdir(exist_ok=True)
        case(folder)
    if report:
        print(json.dumps(list(cases)))

"""The children of a function find its file, whatever that is called."""

import subprocess
import sys

import pytest

FILE = """
from concurrent.futures import ProcessPoolExecutor

def origin():
    return __file__

def train(weights, site):
    with ProcessPoolExecutor(1) as pool:
        return pool.submit(origin).result()
"""

CALLER = """
import sys
from gradsharding._site.joining.loading import load_function

functions = [load_function(f"{file}:train") for file in sys.argv[1:]]
for function in functions:
    print(function({}, None))
"""


@pytest.mark.parametrize("names", [["site.py"], ["train.v2.py"], ["a/train.py", "b/train.py"]])
def test_child_runs_the_file_of_its_function(tmp_path, names):
    files = [tmp_path / name for name in names]
    for file in files:
        file.parent.mkdir(exist_ok=True)
        file.write_text(FILE)
    output = subprocess.check_output([sys.executable, "-c", CALLER, *files], text=True)
    assert output.splitlines() == list(map(str, files))

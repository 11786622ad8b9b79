"""The processes that a function starts see what the script has changed in the user's modules."""

import pytest
from support.trial_scripts import model_of, run_script

from gradsharding.client import load

pytestmark = pytest.mark.server

HELPERS = """
import sys, types
import numpy as np

STEP = 1
RNG = np.random.default_rng()
AUGMENT = types.SimpleNamespace(rng=np.random.default_rng())
QUEUE = None

def step():
    return STEP

def set_step(value):
    global STEP
    STEP = value

def draw():
    return RNG.random(), AUGMENT.rng.random()

def has_imported(name):
    return name in sys.modules

class Dataset:
    def send(self, connection):
        connection.send(STEP)

def connect(queue):
    global QUEUE
    QUEUE = queue

def send():
    QUEUE.send(STEP)

def report():
    QUEUE.put(STEP)
"""

ASSIGNED = """
import helpers, multiprocessing
from concurrent.futures import ProcessPoolExecutor

helpers.STEP = 5

def train(weights, site):
    with multiprocessing.Pool(1) as pool:
        from_script = pool.apply(helpers.step)
    helpers.STEP = 10 * (site.index + 1)
    with ProcessPoolExecutor(1) as executor:
        from_function = executor.submit(helpers.step).result()
    helpers.STEP = 5
    return {"w": weights["w"] + from_script + from_function}, 1
"""

INITIALIZED = """
import helpers, multiprocessing

helpers.STEP = 5

def set_step(value):
    helpers.STEP = value

def step():
    return helpers.STEP

def train(weights, site):
    with multiprocessing.Pool(1, initializer={owner}set_step, initargs=[10 * (site.index + 1)]) as pool:
        return {{"w": weights["w"] + pool.apply(step)}}, 1
"""

DATASET = """
import helpers, multiprocessing

helpers.STEP = 5

def train(weights, site):
    helpers.STEP = 10 * (site.index + 1)
    receiving, sending = multiprocessing.Pipe()
    child = multiprocessing.Process(target=helpers.Dataset().send, args=[sending])
    child.start()
    child.join()
    return {"w": weights["w"] + receiving.recv()}, 1
"""

CLASS_AFTER_FUNCTION = """
import helpers, multiprocessing

helpers.STEP = 5

class Steps:
    def first(self):
        return helpers.STEP

def send(steps, connection):
    assert isinstance(steps, Steps)
    connection.send(steps.first())

def train(weights, site):
    receiving, sending = multiprocessing.Pipe()
    child = multiprocessing.Process(target=send, args=[Steps(), sending])
    child.start()
    sending.close()
    return {"w": weights["w"] + receiving.recv()}, 1
"""

DRAWING = """
import helpers, multiprocessing

def draw():
    return helpers.draw()

def train(weights, site):
    numbers = set()
    for _ in range(2):
        with multiprocessing.Pool(1, {initializer}) as pool:
            numbers.update(pool.apply({function}))
    return {{"w": weights["w"] + len(numbers)}}, 1
"""

UNUSED_DATA = """
import data, helpers, multiprocessing
from data import IMAGES

helpers.STEP = 5

def train(weights, site):
    assert data.IMAGES is IMAGES
    with multiprocessing.Pool(1) as pool:
        return {"w": weights["w"] + pool.apply(helpers.has_imported, ["data"])}, 1
"""

DRAWN_AT_IMPORT = """
import random, tempfile

SPLIT = random.SystemRandom().random()
SCRATCH = tempfile.mkdtemp(dir=".")

def values():
    return SPLIT, SCRATCH
"""

COMPARING = """
import drawn, multiprocessing

def train(weights, site):
    with multiprocessing.Pool(1) as pool:
        return {"w": weights["w"] + (pool.apply(drawn.values) == drawn.values())}, 1
"""

EDITED = """
import helpers, multiprocessing, pathlib

file = pathlib.Path(helpers.__file__)
file.write_text(file.read_text().replace("return STEP", "return STEP + 100"))

def train(weights, site):
    with multiprocessing.Pool(1) as pool:
        return {"w": weights["w"] + pool.apply(helpers.step)}, 1
"""

IMPORT_FAILS = """
import fragile, multiprocessing, os

fragile.STEP = 5

def train(weights, site):
    os.environ["BREAK_IMPORT"] = "1"
    with multiprocessing.Pool(1) as pool:
        return {"w": weights["w"] + fragile.STEP + pool.apply_async(abs, [-1]).get(120)}, 1
"""

QUEUE_AND_UNKNOWN_MODULE = """
import helpers, multiprocessing, sys, types

def train(weights, site):
    generated = sys.modules["generated"] = types.ModuleType("generated")
    generated.__file__ = "generated.py"
    helpers.QUEUE = multiprocessing.Queue()
    with multiprocessing.Pool(1, helpers.connect, [helpers.QUEUE]) as pool:
        pool.apply_async(helpers.report)
        return {"w": weights["w"] + helpers.QUEUE.get(timeout=120)}, 1
"""

PIPE = """
import helpers, multiprocessing

def train(weights, site):
    receiving, helpers.QUEUE = multiprocessing.Pipe()
    with multiprocessing.Pool(1, helpers.connect, [helpers.QUEUE]) as pool:
        pool.apply(helpers.send)
    return {"w": weights["w"] + receiving.recv()}, 1
"""


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "helpers.py").write_text(HELPERS)
    return tmp_path


def test_pool_gets_the_scripts_assignment_and_not_the_functions(folder):
    assert model_of(ASSIGNED, folder) == 5 + 5


@pytest.mark.parametrize("owner", ["helpers.", ""], ids=["module", "script"])
def test_initializer_passes_on_the_functions_value(folder, owner):
    assert model_of(INITIALIZED.format(owner=owner), folder) == 15


def test_datasets_class_brings_the_current_values_of_its_module(folder):
    assert model_of(DATASET, folder) == 15


def test_scripts_function_and_class_share_the_scripts_assignment(folder):
    assert model_of(CLASS_AFTER_FUNCTION, folder) == 5


@pytest.mark.parametrize(
    ("function", "initializer"),
    [("helpers.draw", "None"), ("helpers.draw", "helpers.step"), ("draw", "draw")],
)
def test_children_draw_different_numbers_from_a_modules_generators(folder, function, initializer):
    assert model_of(DRAWING.format(function=function, initializer=initializer), folder) == 4


def test_child_does_not_import_a_module_that_the_script_has_not_changed(folder):
    (folder / "data.py").write_text("import numpy\nIMAGES = numpy.arange(100)")
    assert model_of(UNUSED_DATA, folder) == 0


def test_child_has_its_workers_split_and_temporary_folder(folder):
    (folder / "drawn.py").write_text(DRAWN_AT_IMPORT)
    done = run_script(COMPARING, folder)  # which warns about the temporary folder
    assert load(folder / done.stdout.splitlines()[-1])["w"].item() == 1


def test_child_runs_the_code_that_the_script_has_imported(folder):
    assert model_of(EDITED, folder) == 1


def test_child_that_cannot_import_a_changed_module_says_so_and_goes_on(folder):
    (folder / "fragile.py").write_text("import os\nassert 'BREAK_IMPORT' not in os.environ")
    assert model_of(IMPORT_FAILS, folder) == 6
    assert "fragile.py" in (folder / "trial/logs/site-0.log").read_text()


def test_child_keeps_its_queue_and_skips_a_module_that_it_cannot_import(folder):
    assert model_of(QUEUE_AND_UNKNOWN_MODULE, folder) == 1


def test_child_keeps_its_end_of_a_pipe(folder):
    assert model_of(PIPE, folder) == 1

"""The processes that a function starts see the user's modules as its worker does."""

import pytest
from support.trial_scripts import model_of

pytestmark = pytest.mark.server

HELPERS = """
import numpy as np

STEP = 1
RNG = np.random.default_rng()
QUEUE = None

def step():
    return STEP

def draw():
    return RNG.random()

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

DRAWING = """
import helpers, multiprocessing

def train(weights, site):
    numbers = set()
    for _ in range(2):
        with multiprocessing.Pool(1) as pool:
            numbers.add(pool.apply(helpers.draw))
    return {"w": weights["w"] + len(numbers)}, 1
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


def test_children_get_the_current_values_of_modules(folder):
    assert model_of(ASSIGNED, folder) == 5 + 15


def test_children_draw_different_numbers_from_a_modules_generator(folder):
    assert model_of(DRAWING, folder) == 2


def test_child_keeps_its_queue_and_skips_a_module_that_it_cannot_import(folder):
    assert model_of(QUEUE_AND_UNKNOWN_MODULE, folder) == 1


def test_child_keeps_its_end_of_a_pipe(folder):
    assert model_of(PIPE, folder) == 1

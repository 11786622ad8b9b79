"""A worker sees the user's own modules as the caller has left them."""

import os
import re
import sys
from importlib import import_module, invalidate_caches
from textwrap import dedent

import cloudpickle
import numpy as np
import pytest

from gradsharding._tools.trials.workers.pool import worker_pool

HELPERS = """
import csv, dataclasses, enum, functools, logging, threading
from os import environ
from random import shuffle
import numpy as np

STEP = 1
LOCK = threading.Lock()
HANDLER = logging.StreamHandler()
ROWS = csv.reader([])
MISSING = object()
RNG = np.random.default_rng()
SPLIT = RNG.permutation(200)
MODEL = [0]
TRAINER = {"model": MODEL}
SCALED = {"step": lambda: LOCK.locked() or STEP}

class Mode(enum.Enum):
    FAST = 1

@dataclasses.dataclass
class Config:
    lr = 1
    layers: list = dataclasses.field(default_factory=list)

    @classmethod
    def is_unset(cls, value=MISSING):
        return value is MISSING

    @functools.cached_property
    def depth(self):
        return len(self.layers)

def loss():
    return "original"

def rescale():
    global STEP
    STEP = 7
    return SCALED["step"]()

def read(expression):
    return eval(expression)
"""

JAX = """
from types import SimpleNamespace

config = SimpleNamespace(jax_enable_x64=False, update=lambda *item: setattr(config, *item))

def bits():
    return 64 if config.jax_enable_x64 else 32

class Array:
    def __reduce__(self):
        return bits, ()
"""

KERAS = """
from types import SimpleNamespace

now = SimpleNamespace(floatx="float32", name="float32")
backend = SimpleNamespace(
    floatx=lambda: now.floatx, set_floatx=lambda name: setattr(now, "floatx", name)
)
mixed_precision = SimpleNamespace(
    global_policy=lambda: now, set_global_policy=lambda name: setattr(now, "name", name)
)
"""


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Write a module into the user's folder, and import it."""
    monkeypatch.syspath_prepend(tmp_path)
    names = []

    def write(name, source):
        (tmp_path / f"{name}.py").write_text(dedent(source))
        invalidate_caches()
        module = name.replace("/", ".")
        names.extend([module, module.partition(".")[0]])
        return import_module(module)

    yield write
    for name in names:
        sys.modules.pop(name, None)


@pytest.fixture
def run(tmp_path):
    """Return a worker's results for some tasks, and its warnings by task."""

    def run(handle, *tasks):
        warnings = {}
        environment = {**os.environ, "PLACE": "worker"}
        log = tmp_path / "log"
        with worker_pool(handle, 1, environment, log, 0, warn=warnings.__setitem__) as submit:
            return [submit(task).result() for task in tasks], warnings

    return run


def test_worker_has_the_current_state_of_a_module(write, run, tmp_path):
    helpers = write("helpers", HELPERS)
    write("options", "depth = 1").depth = 9
    helpers.STEP = 5
    helpers.Config.lr = 3
    helpers.loss = lambda: "patched"
    helpers.late_import = write(
        "late", "def depth():\n import options\n return options.depth"
    ).depth
    (tmp_path / "helpers.py").write_text(HELPERS.replace("STEP = 7", "STEP = 1000"))
    expected = {
        "STEP": 5,
        "SPLIT.tolist()": helpers.SPLIT.tolist(),
        "Config.lr": 3,
        "loss()": "patched",
        "late_import()": 9,
        "TRAINER['model'] is MODEL": True,
        "Config.is_unset()": True,
        "Config().depth": 0,
        "Mode(1).name": "FAST",
        "LOCK.locked()": False,
        "environ['PLACE']": "worker",
        "shuffle([1, 2, 3])": None,
        "rescale()": 7,
    }

    results, warnings = run(helpers.read, *expected)

    assert dict(zip(expected, results, strict=True)) == expected
    assert warnings == {}


def test_generator_is_named_once_it_is_used(write, run):
    helpers = write("helpers", HELPERS)
    _, warnings = run(helpers.read, "STEP", "RNG.normal()", "RNG.random()")
    assert list(warnings) == ["RNG.normal()"]
    assert "`RNG`" in warnings["RNG.normal()"]
    assert "site.rng" in warnings["RNG.normal()"]


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("TRAINER['lock'] = LOCK", "`helpers.TRAINER`"),
        ("class Fragile:\n def __reduce__(self): return int, ('x',)\nf = Fragile()", "ValueError"),
    ],
)
def test_module_that_cannot_be_sent_stays_whole_and_is_named(write, run, change, named):
    helpers = write("helpers", HELPERS + change)
    helpers.STEP = 5

    results, warnings = run(helpers.read, "STEP", "TRAINER['model'] is MODEL")

    assert results == [1, True]
    assert list(warnings) == ["STEP"]
    assert "import helpers" in warnings["STEP"]
    assert named in warnings["STEP"]


def test_mapped_file_is_mapped_again(run, tmp_path):
    np.save(tmp_path / "data.npy", np.arange(12).reshape(4, 3))
    view = np.load(tmp_path / "data.npy", mmap_mode="r")[:0:-2, 1:]
    results, _ = run(lambda _: (view.tolist(), isinstance(view.base, np.memmap)), None)
    assert results == [([[10, 11], [4, 5]], True)]


def test_module_that_is_registered_by_value_needs_no_file(write, run, tmp_path):
    helpers = write("helpers", "STEP = 1\ndef step(): return STEP")
    (tmp_path / "helpers.py").unlink()
    cloudpickle.register_pickle_by_value(helpers)
    try:
        assert run(lambda _: helpers.step(), None) == ([1], {})
    finally:
        cloudpickle.unregister_pickle_by_value(helpers)


def test_open_archive_is_opened_again(run, tmp_path):
    np.savez(tmp_path / "data.npz", labels=[1, 2])
    with np.load(tmp_path / "data.npz") as data:
        assert run(lambda name: data[name].tolist(), "labels") == ([[1, 2]], {})


def test_dtypes_of_jax_and_keras_apply_before_values_are_rebuilt(write, run, monkeypatch):
    monkeypatch.delitem(sys.modules, "jax", raising=False)  # Another test may have the real one.
    jax = write("jax", JAX)
    keras = write("keras", KERAS)
    jax.config.update("jax_enable_x64", True)
    keras.backend.set_floatx("float64")
    keras.mixed_precision.set_global_policy("mixed_float16")
    captured = jax.Array()

    def read(_task):
        return captured, keras.backend.floatx(), keras.mixed_precision.global_policy().name

    assert run(read, None) == ([(64, "float64", "mixed_float16")], {})


def test_relative_import_in_a_function_finds_the_current_state(write, run, tmp_path):
    (tmp_path / "project").mkdir()
    write("project/rates", "LR = 1").LR = 5
    steps = write("project/steps", "def rate(_):\n from .rates import LR\n return LR")
    assert run(steps.rate, None) == ([5], {})


def test_equal_values_keep_the_connections_that_the_caller_gave_them(write, run):
    source = """
    import numpy as np
    FLAT, TIED, OTHER, SPLIT, CHANGED = (np.zeros(2) for _ in range(5))
    UNTIED = SPLIT
    LAYER = CHANGED[:1]
    """
    helpers = write("helpers", source)
    helpers.TIED = helpers.OTHER
    helpers.UNTIED = helpers.SPLIT.copy()
    helpers.CHANGED[1] = 5
    captured = helpers.FLAT[:1]

    def train(_task):
        for array in (captured, helpers.TIED, helpers.UNTIED, helpers.LAYER):
            array[0] = 1
        return np.stack([helpers.FLAT, helpers.OTHER, helpers.SPLIT, helpers.CHANGED]).tolist()

    assert run(train, None) == ([[[1, 0], [1, 0], [0, 0], [1, 5]]], {})


def test_worker_trains_the_one_of_two_equal_layers_that_the_caller_chose(write, run):
    source = """
    import numpy as np
    LAYERS = {"body": np.zeros(1), "head": np.zeros(1)}
    TRAINED = [LAYERS["body"]]
    LISTS = [[0], [0]]
    CHOSEN = LISTS[0]
    FLAT = np.zeros(2)
    VIEW = FLAT[:1]
    MODEL = {"flat": np.zeros(2)}
    MODEL["trained"] = MODEL["flat"][:1]
    """
    helpers = write("helpers", source)
    helpers.TRAINED = [helpers.LAYERS["head"]]
    helpers.CHOSEN = helpers.LISTS[1]
    helpers.VIEW = helpers.FLAT[1:]
    helpers.MODEL["trained"] = helpers.MODEL["flat"][1:]

    def train(_task):
        for layer in (*helpers.TRAINED, helpers.CHOSEN, helpers.VIEW, helpers.MODEL["trained"]):
            layer[0] = 1
        models = (list(helpers.LAYERS.values()), helpers.LISTS, helpers.FLAT, helpers.MODEL["flat"])
        return [np.ravel(model).tolist() for model in models]

    assert run(train, None) == ([[[0, 1]] * 4], {})


def test_unclear_paths_are_named(write, tmp_path):
    source = """
    import os, tempfile, time, uuid
    from pathlib import Path
    import numpy as np
    HERE = Path(__file__).parent
    SCRATCH = Path(tempfile.mkdtemp(dir=HERE))
    CHOSEN = tempfile.mkdtemp(dir=HERE)
    CONFIG = {"lr": 1, "folder": tempfile.mkdtemp(dir=HERE)}
    DRAWN = uuid.uuid4().hex
    DEVICE = "cpu"
    EMPTIED = np.memmap(HERE / "map", mode="w+", shape=1)

    def read(task):
        (HERE / str(task)).touch()
        while not (HERE / str(1 - task)).exists():  # so that each worker gets one task
            time.sleep(0.01)
        return SCRATCH, (SCRATCH / "data").read_text(), CHOSEN, CONFIG["lr"], DEVICE
    """
    helpers = write("helpers", source)
    (helpers.SCRATCH / "data").write_text("prepared")
    helpers.CHOSEN = "results"
    helpers.CONFIG["lr"] = 2
    helpers.DEVICE = "mps"
    named = set()

    def warn(_task, warning):
        named.update(re.findall(r"`helpers\.(\w+)`", warning))

    with worker_pool(helpers.read, 2, os.environ, tmp_path / "log", 0, warn=warn) as submit:
        first, second = (future.result() for future in [submit(0), submit(1)])

    assert first[0] != second[0]
    assert first[1:] == second[1:] == ("prepared", "results", 2, "mps")
    assert named == {"SCRATCH", "CONFIG", "DRAWN", "EMPTIED"}


def test_set_has_the_order_of_the_caller_and_warns_if_that_matters(run):
    labels = {f"label {index}" for index in range(50)}

    def read(task):
        if task == "sorted":
            return sorted(labels)
        return list(labels)

    results, warnings = run(read, "sorted", "listed", "again")

    assert results == [sorted(labels), list(labels), list(labels)]
    assert list(warnings) == ["listed"]
    assert "test_own_modules.py" in warnings["listed"]

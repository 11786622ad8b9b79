"""A fingerprint changes with what a function computes, and with nothing else."""

import os
import subprocess
import sys

import pytest

from gradsharding._tools.trials.fingerprints.fingerprint import ITSELF, PYTHON, Fingerprint
from gradsharding._tools.trials.fingerprints.taking import take_fingerprint, take_script_fingerprint

PROGRAM = """
import argparse, dataclasses, functools, math
import numpy as np

LR = 0.1
TOKEN = "secret"
HIDDEN = [64, 32]
CONFIG = {"epochs": 2, "rounds": 5}
OPTIONS = {"momentum": 0.9}
ACTIVATION = math.tanh
args = argparse.Namespace(decay=0.5, rounds=5)
data = np.zeros(3)
rng = np.random.default_rng()
indexes = list(range(100))
calls = 0
losses = [9.0]
counts = {"calls": 0}
notes = []
model = None

@dataclasses.dataclass
class Limits:
    clip: float = 3.0
    rounds: int = 5

limits = Limits()

class Net:
    def __init__(self, width):
        self.width = width
        self.steps = 0
        self.seen = [0]

    def forward(self):
        self.steps += 1
        self.seen.append(self.steps)
        return self.width * 7

net = Net(width=8)

@functools.cache
def helper(x, scale=4):
    return x * scale + 11

def note(target, **options):
    target.append(options)

def make(mu):
    made = 0

    def train(weights, site):
        "Train."
        global calls, model
        nonlocal made
        if model is None:
            model = Net(1)
        calls += 1
        made += 1
        counts["calls"] += 1
        losses.append(rng.random())
        data[0] += 1
        rng.shuffle(indexes)
        note(notes, **OPTIONS)
        print(counts["calls"], losses, TOKEN, site in {"north", "south", "west"})
        steps = [helper(size) * LR for size in HIDDEN]
        return steps, CONFIG["epochs"], args.decay, limits.clip, net.forward(), ACTIVATION(mu) - 13

    return train

train = make(mu=0.01)
"""


def run(program, file="cell"):
    namespace = {"__name__": "__main__"}
    exec(compile(program, file, "exec"), namespace)
    return namespace["train"]


def differences(before, after):
    return take_fingerprint(run(before)).differences(take_fingerprint(run(after, "other cell")))


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("- 13", "+ 13", ITSELF),
        ("+ 11", "+ 12", "helper"),
        ("scale=4", "scale=5", "helper.scale"),
        ("LR = 0.1", "LR = 0.2", "LR"),
        ("[64, 32]", "[32, 64]", "HIDDEN"),
        ('"epochs": 2', '"epochs": 3', "CONFIG['epochs']"),
        ("0.9", "0.8", "OPTIONS['momentum']"),
        ("0.9", "0.9, 'nesterov': True", "OPTIONS"),
        ("decay=0.5", "decay=0.4", "args.decay"),
        ("Limits()", "Limits(clip=1)", "limits.clip"),
        ("mu=0.01", "mu=0", "mu"),
        ("* 7", "* 6", "Net.forward"),
        ("width=8", "width=9", "net.width"),
        ("math.tanh", "math.sin", "ACTIVATION"),
        ("math.tanh", "lambda x: x", "ACTIVATION"),
    ],
)
def test_change_is_named(old, new, named):
    assert differences(PROGRAM, PROGRAM.replace(old, new)) == [named]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("\n", "  # a comment\n\n"),
        ('"Train."', '"Train one round."'),
        ('"Train."', "pass"),
        ("if model is None:\n", "if (\n  model is None\n):\n"),
        ("rounds=5", "rounds=6"),
        ('"rounds": 5', '"rounds": 6'),
        ("Limits()", "Limits(rounds=6)"),
        ("np.zeros(3)", "np.ones(3)"),
        ("train = make", "unrelated = 1\ntrain = make"),
    ],
)
def test_edit_without_an_effect_is_no_change(old, new):
    assert old in PROGRAM
    assert differences(PROGRAM, PROGRAM.replace(old, new)) == []


# The compiler loads each of these with a special instruction, depending on Python's version.
@pytest.mark.parametrize("key", ["0", "-1", "None", "True", "''"])
def test_only_the_item_that_is_read_counts(key):
    program = f"""
RATES = {{{key}: 0.1, "unused": 0.5}}
def train(weights, site): return RATES[{key}]
"""
    assert differences(program, program.replace("0.1", "0.2")) == [f"RATES[{key}]"]
    assert differences(program, program.replace("0.5", "0.6")) == []


def test_state_that_training_changes_is_left_out():
    train = run(PROGRAM)
    before = take_fingerprint(train)
    train({}, "north")
    assert before.differences(take_fingerprint(train)) == []


def test_strings_are_not_stored():
    parts = take_fingerprint(run(PROGRAM)).parts
    assert "TOKEN" in parts
    assert "secret" not in str(parts)


def test_other_hash_seeds_give_the_same_fingerprint():
    program = f"""{PROGRAM}
from gradsharding._tools.trials.fingerprints.taking import take_fingerprint
print(take_fingerprint(train))
"""
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    printed = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert printed.strip() == str(take_fingerprint(run(PROGRAM)))


@pytest.mark.parametrize(
    "train", ["functools.partial(step, lr=0.1)", "Trainer(0.1)", "Trainer(0.1).__call__"]
)
def test_other_callables_have_their_constants(train):
    program = f"""
import functools
def step(weights, site, lr): return lr
class Trainer:
    def __init__(self, lr): self.lr = lr
    def __call__(self, weights, site): return self.lr
train = {train}
"""
    assert differences(program, program) == []
    assert differences(program, program.replace("0.1", "0.2")) == ["lr"]


@pytest.mark.parametrize("captured", ["loader()", "[loader() for _ in range(50)]"])
def test_data_set_in_a_loader_counts_without_its_data(captured):
    program = f"""
import threading
class Digits:
    def __init__(self, size): self.size = size
    def __getitem__(self, index): return index / 255
def loader():
    of_library = threading.Event()
    of_library.dataset = Digits(size=10)
    return of_library
data = {captured}
def train(weights, site): return data
"""
    assert differences(program, program.replace("=10", "=20")) == []
    assert differences(program, program.replace("255", "256")) == ["Digits.__getitem__"]


def test_constant_of_an_own_module_counts(tmp_path, monkeypatch):
    (tmp_path / "own_steps.py").write_text("STEP = 1\ndef step(): return STEP")
    monkeypatch.syspath_prepend(tmp_path)
    program = "import own_steps\ndef train(weights, site): return own_steps.step()\n"
    try:
        assert differences(program, program + "own_steps.STEP = 5") == ["STEP"]
    finally:
        del sys.modules["own_steps"]


def test_files_that_the_function_imports_count_without_being_run(tmp_path, monkeypatch):
    package = tmp_path / "own_package"
    package.mkdir()
    (package / "__init__.py").write_text("raise SystemExit")
    (package / "steps.py").write_text("from .rates import LR")
    (package / "rates.py").write_text("LR = 1")
    monkeypatch.syspath_prepend(tmp_path)
    train = run("def train(weights, site):\n  import json, absent\n  from own_package import steps")
    before = take_fingerprint(train)

    (package / "rates.py").write_text("'Rates.'\n# of learning\nLR = 1")
    assert before.differences(take_fingerprint(train)) == []
    (package / "rates.py").write_text("LR = 2")
    assert before.differences(take_fingerprint(train)) == ["the module own_package.rates"]


def test_script_counts_with_its_neighbors(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("import json, own_rates\nprint(1)")
    (tmp_path / "own_rates.py").write_text("LR = 1")
    before = take_script_fingerprint(script)

    script.write_text("# Trains.\nimport json, own_rates\nprint(1)")
    assert before.differences(take_script_fingerprint(script)) == []
    script.write_text("import json, own_rates\nprint(2)")
    (tmp_path / "own_rates.py").write_text("LR = 2")
    assert before.differences(take_script_fingerprint(script)) == [ITSELF, "the module own_rates"]


def test_command_and_other_python_differ_as_a_whole():
    function = take_fingerprint(run(PROGRAM))
    assert function.differences(Fingerprint()) == Fingerprint().differences(function) == [ITSELF]
    assert function.differences(Fingerprint({PYTHON: "3.99", ITSELF: "#0"})) == [PYTHON]


ARGS = """
import functools
class Args:
    {body}
    @functools.cached_property
    def cached(self): return 1
args = Args()
args.lr = 10
args.calls = 0
def rate(options): return options.lr
def train(weights, site):
    args.calls += args.cached
    return {read}
"""


@pytest.mark.parametrize("body", ["pass", "lr = 1"])
@pytest.mark.parametrize("read", ["args.lr", "rate(args)"])
def test_attribute_that_was_set_from_outside_counts(body, read):
    program = ARGS.format(body=body, read=read)
    assert differences(program, program.replace("10", "20")) == ["args.lr"]

    train = run(program)
    before = take_fingerprint(train)
    train({}, "north")
    assert before.differences(take_fingerprint(train)) == []


def test_released_fingerprint_is_compared_by_what_it_covered():
    program = ARGS.format(body="lr = 1", read="args.lr")
    current = take_fingerprint(run(program))
    released = Fingerprint({PYTHON: current.parts[PYTHON], "args.lr": "1"})
    assert released.differences(current) == []
    edited = take_fingerprint(run(program.replace("lr = 1", "lr = 2")))
    assert released.differences(edited) == ["args.lr"]

"""What is checked about a user's file before any site trains."""

from dataclasses import replace

import numpy as np
import pytest
from support.custom_rounds import EXAMPLES, write_method

from gradsharding._tools.custom_methods.method_file import declare, file_for
from gradsharding.errors import ResourceError
from gradsharding_reducer.custom.calling import Caller, Columns
from gradsharding_reducer.custom.declaration import MethodError, Sites, read_function
from gradsharding_reducer.custom.loading import load
from gradsharding_reducer.custom.mixing import MixesColumns, call_and_repeat, check_on_made_up_data
from gradsharding_reducer.document import ContractError, Reader

FEDNOVA = EXAMPLES / "fednova.py"
SITE_COUNTS = (2, 3, 7, 10, 33, 100, 256)

INDEPENDENT = (
    "shares @ deltas",
    "deltas.T @ shares",
    "np.average(deltas, axis=0, weights=shares)",
    "np.einsum('s,sk->k', shares, deltas)",
    "np.median(deltas, axis=0)",
    "(np.outer(shares, shares) @ deltas).std(axis=0)",
    "np.tanh(deltas).sum(axis=0) * np.exp(-base) + np.sqrt(state[1])",
    "shares.astype('f4') @ deltas.astype('f4')",
)
MIXING = (
    "shares / np.linalg.norm(deltas, axis=1) @ deltas",
    "np.minimum(1, 1e6 / np.linalg.norm(deltas, axis=1)) @ deltas",
    "deltas[np.linalg.norm(deltas, axis=1).argmin()]",
    "deltas[0] * (abs(deltas[0]) > np.quantile(abs(deltas[0]), 0.8))",
    "deltas[0] * min(1, 1e6 / np.linalg.norm(base))",
    "deltas[0] / max(1, state.max())",
    "deltas[0] * (np.arange(len(base)) % 2)",
    "deltas[0] * np.random.default_rng(0).random(len(base))",
    "deltas[0] + np.random.random()",
)


def caller_of(expression, sites):
    declared = replace(declare(FEDNOVA, {}).function, needs=("shares", "base", "state"))
    function = eval(f"lambda deltas, shares, base, state: {expression}")
    return Caller(declared, function, range(1, sites + 1), Sites(()))


@pytest.mark.parametrize("expression", INDEPENDENT)
@pytest.mark.slow
def test_independent_columns_have_the_same_bits_wherever_they_are(expression):
    random = np.random.default_rng(0)
    for sites in SITE_COUNTS:
        caller = caller_of(expression, sites)
        check_on_made_up_data(caller)
        rows = random.random((sites + 3, caller.width))
        columns = Columns(rows[3:] - 0.5, rows[0], rows[1:3])
        some = np.arange(caller.width)[-77:]
        alone = caller(columns.select(some))
        assert call_and_repeat(caller, columns)[:, some].tobytes() == alone.tobytes()


@pytest.mark.parametrize("expression", MIXING)
@pytest.mark.slow
def test_mixed_columns_are_found(expression):
    for sites in SITE_COUNTS:
        with pytest.raises(MixesColumns):
            check_on_made_up_data(caller_of(expression, sites))


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("def method(deltas:", "line 2"),
        ("import torch", "torch at line 2"),
        ("def method(deltas):\n    from scipy import stats", "scipy at line 3"),
        ("from . import helpers", "at line 2"),
        ("1 / 0", "ZeroDivisionError at line 2"),
        ("def a(deltas): ...\ndef b(deltas): ...", "a, b"),
        ("def method(): ...", "first argument"),
        ("def method(shares, deltas): ...", "first argument"),
        ("def method(deltas, rate=1.0): ...", "'rate'"),
        ("def method(deltas, **kwargs): ...", "'kwargs'"),
        ("def method(deltas, *, rate): ...", "'rate'"),
        ("def method(deltas, *, shares): ...", "before the"),
        ("def method(deltas, metrics):\n    return metrics['x'] @ deltas / deltas.std()", "gram"),
        pytest.param("#" * 2**20, "1 MiB", id="too large"),
    ],
)
def test_rejects_file(tmp_path, source, expected):
    with pytest.raises(ResourceError, match=expected):
        declare(write_method(tmp_path, source), {})


@pytest.mark.parametrize(
    "parameters",
    [{"rtae": 1}, {"rate": [1]}, {"rate": float("nan")}, {"rate": None}, {"rate": "0,5"}],
)
def test_rejects_parameter(parameters):
    with pytest.raises(ResourceError, match=next(iter(parameters))):
        declare(FEDNOVA, parameters)


def test_rejects_text_for_a_switch(tmp_path):
    path = write_method(tmp_path, "def method(deltas, *, nesterov=False): ...")
    with pytest.raises(ResourceError, match=r"true or false .* 'nesterov', not 'no'"):
        declare(path, {"nesterov": "no"})


def test_rejects_file_name_that_a_resource_cannot_hold(tmp_path):
    with pytest.raises(ResourceError, match=r"'my method\.py' .* rename"):
        declare(tmp_path / "my method.py", {})


def test_accepts_ordinary_habits(tmp_path, capsys):
    source = """
        from dataclasses import dataclass

        @dataclass
        class Limits:
            most: "float" = 1.0

        def method(updates, gram, shares, *, rate=0.5, times=2):
            print("größer")
            assert abs(updates).max() < Limits().most
            return rate, times

        if __name__ == "__main__":
            import torch
    """
    path = write_method(tmp_path, source)
    path.write_text(path.read_text(), encoding="utf-8-sig", newline="\r\n")

    function = declare(f"{path}:method", {"rate": 1, "times": 3.0}).function

    assert capsys.readouterr().out == ""
    assert function.needs == ("shares", "gram")
    assert repr(load(function, path)(np.zeros(1), None, None)) == "(1.0, 3)"


def test_needs_must_match_the_signature():
    function = replace(declare(FEDNOVA, {}).function, needs=("shares",))
    with pytest.raises(MethodError, match=r"\[shares, metrics\]"):
        load(function, FEDNOVA)


@pytest.mark.parametrize("file", ["../fednova.py", "/tmp/fednova.py", "fednova.pyc", "a.py\n"])
def test_task_cannot_name_a_file_outside_the_folder(file):
    document = declare(FEDNOVA, {}).function.to_document() | {"file": file}
    with pytest.raises(ContractError, match=r"custom\.file"):
        read_function(Reader(document, "custom"))


@pytest.mark.parametrize("reference", [None, "FedAvg", f"{FEDNOVA}:other"])
def test_resource_alone_selects_no_file(reference):
    with pytest.raises(ResourceError, match="--method"):
        file_for(declare(FEDNOVA, {}).function, reference, "--method")

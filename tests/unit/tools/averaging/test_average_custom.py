"""Average local deltas or checkpoints with a user's own function."""

import json
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from support.custom_rounds import (
    BASE,
    EVERYTHING,
    EXAMPLES,
    custom_spec,
    fill,
    model,
    write_method,
)
from support.encoded_updates import encoded_update
from support.round_fixtures import bucket, platform, store
from support.round_kit import PREFIX, make_round, output_tensors, run

from gradsharding import sdk
from gradsharding._tools.custom_methods.method_file import declare
from gradsharding.cli import main
from gradsharding.errors import UpdateError
from gradsharding_reducer.custom.declaration import FILE_VARIABLE

__all__ = ["bucket", "platform", "store"]

INPUTS = [f"site-{number}.safetensors" for number in range(3)]
OUT = "out.safetensors"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    """Write a base, and deltas without metrics."""
    monkeypatch.chdir(tmp_path)
    Path("base.safetensors").write_bytes(encoded_update(model(0), metadata={}))
    for number, name in enumerate(INPUTS):
        Path(name).write_bytes(encoded_update(model(number + 1, 0.01)))


def average(method, **options):
    return sdk.average(INPUTS, OUT, method=method, **{"base": "base.safetensors"} | options)


@pytest.mark.parametrize("name", ["fednova", "qfedavg", "geometric_median", None])
def test_bits_equal_those_of_a_round(bucket, platform, tmp_path, monkeypatch, name):
    path = EXAMPLES / f"{name}.py" if name else write_method(tmp_path, EVERYTHING)
    if name is None:  # a round's sites lack the suffix
        path.write_text(path.read_text().replace("len(name)", "int(name[5]) + 1"))
    fill(bucket, sites=3, encoding="int8")
    Path("base.safetensors").write_bytes(bucket.get(BASE))
    for file in INPUTS:
        Path(file).write_bytes(bucket.get(PREFIX + file))

    assert average(path, weights=[1, 2, 3]).method == "Custom"

    monkeypatch.setenv(FILE_VARIABLE, str(path))
    wanted = custom_spec(declare(path, {}).function)
    assert run(make_round(bucket, wait=False, spec=wanted), platform).succeeded
    found = load_file(OUT)
    for tensor, expected in output_tensors(bucket).items():
        assert found[tensor].tobytes() == expected.tobytes()


def test_command_passes_parameters_and_keeps_prints_out_of_its_result(tmp_path, capsys):
    source = """
        def other(deltas): ...

        def pick(deltas, sites, *, name):
            print("called")
            return deltas[sites.index(name)]
    """
    write_method(tmp_path, source)
    options = ["--method", "method.py:pick", "--parameter", f"name={INPUTS[1]}", "--json"]

    assert main(["average", *INPUTS, "--base", "base.safetensors", "-o", OUT, *options]) == 0

    assert json.loads(capsys.readouterr().out)["method"] == "Custom"
    expected = model(0)["head.weight"] + model(2, 0.01)["head.weight"]
    np.testing.assert_array_equal(load_file(OUT)["head.weight"], expected)


def test_missing_metric_names_an_input_and_writes_nothing():
    with pytest.raises(UpdateError, match=r"no metric 'steps', such as 'site-0\.safetensors'"):
        average(EXAMPLES / "fednova.py")
    assert not Path(OUT).exists()


@pytest.mark.parametrize(
    ("method", "options", "words"),
    [
        (EXAMPLES / "fednova.py", {"base": None}, "needs a base model"),
        (EXAMPLES / "fednova.py", {"parameters": {"rte": 1}}, "no parameter 'rte'"),
        ("FedAvg", {"content": "models"}, "'models'"),
        ("FedAvg", {"content": "Weights", "base": None}, "only with a base"),
        (print, {}, "plain function"),
        ("absent.py", {}, "cannot read"),
        ("Custom", {}, r"FILE\.py"),
        ("fednova", {}, r"FILE\.py"),
    ],
)
def test_invalid_method_is_rejected(method, options, words):
    with pytest.raises(sdk.UsageError, match=words):
        average(method, **options)


def mean(deltas):
    return deltas.mean(axis=0)


def write_checkpoints(size=1, metadata=None):
    """Write a base that starts at 10, and checkpoints that exceed it by 1, 2 and 3."""
    base = 10 + np.arange(size, dtype="f4")
    save_file({"w": base}, "base.safetensors")
    for step, name in enumerate(INPUTS, 1):
        save_file({"w": base + step}, name, metadata)
    return base


@pytest.mark.parametrize("method", [mean, "FedAvg", "FedMedian"])
@pytest.mark.parametrize(("content", "expected"), [("Weights", 12), ("Deltas", 22)])
def test_content_says_whether_the_base_is_subtracted(method, content, expected):
    write_checkpoints()
    assert average(method, content=content).warnings == ()
    assert load_file(OUT)["w"] == [expected]


@pytest.mark.parametrize(("size", "mark"), [(200, None), (1, {"gradsharding.content": "Weights"})])
def test_evident_checkpoints_need_no_content(size, mark):
    base = write_checkpoints(size, mark)
    assert average(mean).warnings == ()
    np.testing.assert_array_equal(load_file(OUT)["w"], base + 2)


@pytest.mark.parametrize(("size", "words"), [(200, "--content"), (150, "shape")])
def test_input_that_is_unlike_the_checkpoints_is_an_error(size, words):
    write_checkpoints(200)
    save_file({"w": np.ones(size, "f4")}, INPUTS[2])
    with pytest.raises(UpdateError, match=words):
        average(mean)


def test_ambiguous_inputs_stay_deltas_only_in_released_calls(tmp_path):
    write_checkpoints()
    with pytest.raises(sdk.UsageError, match="content="):
        average(mean)
    file = write_method(tmp_path, "def mean(deltas): return deltas.mean(axis=0)")
    (warning,) = average(file).warnings
    assert "--content Weights" in warning.message
    assert load_file(OUT)["w"] == [22]

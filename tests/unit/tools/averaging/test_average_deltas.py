"""Average inputs of mixed dtypes and encodings, and add deltas to a base."""

import json
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support import round_kit as kit
from support.encoded_updates import BF16, decoded, encoded_checkpoint, encoded_update
from support.round_fixtures import bucket, platform, store
from support.soak_cases import soak_except

from gradsharding import sdk
from gradsharding.cli import main
from gradsharding.errors import UpdateError
from gradsharding_reducer.methods import METHODS, built_in

__all__ = ["bucket", "platform", "store"]

ENCODINGS = ["int8", "int4", "bf16", None, "int8"]


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(name, body):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_bytes(body)
    return name


def plain(name, value, dtype="f4", **marks):
    return save(name, encoded_update({"w": np.full(256, value, dtype)}, metadata=marks))


def model(seed, elements=70_001):
    random = np.random.default_rng(seed)
    return {
        "w": random.standard_normal(elements, "f4"),
        "steps": np.array([3 + seed]),
        "bn.running_var": random.random(5, "f4"),
        "h": random.standard_normal(300).astype("f2"),
    }


def deltas():
    return [
        save(f"{i}.safetensors", encoded_update(model(i), {"w": one, "h": "int4"}))
        for i, one in enumerate(ENCODINGS)
    ]


def stored(body):
    return {name: dict(tensor) for name, tensor in safetensors.deserialize(body)}


def test_mixed_dtypes_average_to_majority_dtype():
    names = [plain("a.safetensors", 1), plain("b.safetensors", 2), plain("c.safetensors", 6, BF16)]
    sdk.average(names, "out.safetensors")
    w = safetensors.numpy.load_file("out.safetensors")["w"]
    assert (w.dtype, set(w)) == ("f4", {3})


def test_encoded_deltas_average_to_a_delta():
    sdk.average(deltas(), "out.safetensors")
    expected = sum(decoded(model(i)["w"], one) for i, one in enumerate(ENCODINGS)) / 5
    with safetensors.safe_open("out.safetensors", "np") as file:
        assert file.metadata()["gradsharding.content"] == "Deltas"
        assert file.get_tensor("w").tobytes() == expected.astype("f4").tobytes()


@pytest.mark.parametrize(
    "method",
    soak_except(
        [name for name, one in built_in().items() if one.takes("F32")], "FedAvg", "Krum", "FedAdam"
    ),
)
def test_base_plus_deltas_is_bit_identical_to_round(bucket, platform, method):
    names, base = deltas(), save("base.safetensors", encoded_update(model(9), metadata={}))
    result = sdk.average(names, "out.safetensors", base=base, method=method)
    assert "MixedContent" not in [one.code for one in result.warnings]
    for name in names:
        bucket.put(kit.PREFIX + name, Path(name).read_bytes())
    bucket.put(base, Path(base).read_bytes())
    spec = kit.spec(
        aggregation={"method": method, "weighting": "Uniform", "base": {"key": base}},
        updates_content="Deltas",
        updates_minCount=5,
        updates_maxCount=5,
        **({"output_statePrefix": "state/"} if METHODS[method].vectors else {}),
    )
    finished = kit.run(kit.make_round(bucket, spec=spec), platform)
    assert finished.succeeded, finished.message
    assert stored(Path("out.safetensors").read_bytes()) == stored(bucket.get(kit.OUTPUT))


@pytest.mark.parametrize(
    "parameters",
    [
        {},
        {"serverMomentum": 0.9},
        {"serverMomentum": 0.9, "nesterov": True},
        {"serverLearningRate": 2},
    ],
)
def test_fedavgm_warns_if_it_equals_fedavg(parameters):
    names = deltas()
    base = save("base.safetensors", encoded_update(model(9), metadata={}))
    sdk.average(names, "mean.safetensors", base=base)
    result = sdk.average(
        names, "step.safetensors", base=base, method="FedAvgM", parameters=parameters
    )
    mean = safetensors.numpy.load_file("mean.safetensors")["w"]
    step = safetensors.numpy.load_file("step.safetensors")["w"]
    codes = [warning.code for warning in result.warnings]
    assert ("NoMomentum" in codes) == np.allclose(mean, step)


def test_sharded_base_gives_its_config_to_the_output():
    def folder(name, value, encodings, marks):
        groups = [{"a": np.full(256, value, "f4")}, {"b": np.full(512, 2 * value, "f4")}]
        for file, body in encoded_checkpoint(groups, encodings, marks).items():
            save(f"{name}/{file}", body)
        save(f"{name}/config.json", json.dumps({"from": name}).encode())
        return name

    delta = folder("delta", 7, {"a": "int4", "b": "int4"}, {"gradsharding.content": "Deltas"})
    assert main(["average", delta, "--base", folder("base", 100, {}, {}), "-o", "out"]) == 0
    assert json.loads(Path("out/config.json").read_text()) == {"from": "base"}
    first, second = map(safetensors.numpy.load_file, sorted(Path("out").glob("*.safetensors")))
    assert (set(first["a"]), set(second["b"])) == ({107}, {214})


def test_unmarked_input_is_added_with_a_warning():
    result = sdk.average(
        [plain("a.safetensors", 1)], "out.safetensors", base=plain("b.safetensors", 2)
    )
    assert set(safetensors.numpy.load_file("out.safetensors")["w"]) == {3}
    (warning,) = result.warnings
    assert (warning.code, "(a.safetensors)" in warning.message) == ("MixedContent", True)


@pytest.mark.parametrize(
    ("name", "base", "named"),
    [
        ("weights", "base", "weights.safetensors: it holds Weights, but with a base"),
        ("base", "encoded", "encoded.safetensors cannot be the base.*encoded update"),
        ("base", "damaged", "damaged.safetensors: .*too small"),
        ("base", "missing", "missing.safetensors: no such file"),
        ("encoded", "other", "encoded.safetensors: compared with the base, .*'v'"),
        ("encoded", "nan", "base model contains NaN.*'w'"),
        ("large", "half", "large.safetensors contains .*F16.*'w'"),
    ],
)
def test_invalid_input_or_base_is_named(name, base, named):
    plain("base.safetensors", 1)
    plain("weights.safetensors", 1, **{"gradsharding.content": "Weights"})
    plain("nan.safetensors", np.nan)
    plain("half.safetensors", 1, "f2")
    plain("large.safetensors", 70_000)
    save("encoded.safetensors", encoded_update({"w": np.ones(256, "f4")}, {"w": "int8"}))
    save("other.safetensors", encoded_update({"v": np.ones(256, "f4")}, metadata={}))
    save("damaged.safetensors", b"x")
    with pytest.raises(UpdateError, match=named):
        sdk.average([f"{name}.safetensors"], "out.safetensors", base=f"{base}.safetensors")
    assert not Path("out.safetensors").exists()


def test_output_must_not_be_the_base():
    base = plain("base.safetensors", 1)
    with pytest.raises(sdk.UsageError, match=r"base\.safetensors"):
        sdk.average([plain("a.safetensors", 1)], base, base=base, overwrite=True)


def test_modular_sum_takes_no_base():
    with pytest.raises(sdk.UsageError, match="base must not be set for ModularSum"):
        sdk.average(["a", "b", "c"], "out.safetensors", base="base", method="ModularSum")

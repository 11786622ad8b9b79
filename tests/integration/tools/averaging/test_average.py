"""Average checkpoints through the SDK, and compare the results with real rounds."""

import json
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
import safetensors.numpy
from support import role_models
from support import round_kit as kit
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.sweeps import soak

from gradsharding import sdk
from gradsharding._tools.averaging.average import AverageRequest, execute_average
from gradsharding._tools.averaging.destination import LocalDestination
from gradsharding.errors import UpdateError


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def bucket():
    with MemoryStore(min_part=4096) as store:
        yield store.bucket("federation")


def save(name, values):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    safetensors.numpy.save_file(values, name)
    return name


def files(count=3, elements=3000):
    return [save(f"{i}.safetensors", kit.tensors(i, elements)) for i in range(count)]


def folder(name, values, weights="model.safetensors", config="config.json", **fields):
    save(f"{name}/{weights}", values)
    Path(name, config).write_text(json.dumps(fields))
    Path(name, "tokenizer.json").write_text(json.dumps({"from": name}))
    return name


def sharded(name, values):
    Path(name).mkdir()
    for file, body in (kit.checkpoint(values) | {"config.json": b"{}"}).items():
        Path(name, file).write_bytes(body)
    return name


def stored(body):
    return {name: dict(tensor) for name, tensor in safetensors.deserialize(body)}


def assert_mean(path, weights, elements=3000):
    expected = kit.mean([(kit.tensors(i, elements), w) for i, w in enumerate(weights)])
    assert stored(Path(path).read_bytes()) == stored(safetensors.numpy.save(expected))


def tree():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def round_output(bucket, names, weights, method, **parameters):
    for i, name in enumerate(names):
        bucket.put(f"{kit.PREFIX}{i}.safetensors", Path(name).read_bytes())
    aggregation = {"method": method, "weighting": "Uniform", **parameters}
    if weights:
        aggregation |= {
            "weighting": "Explicit",
            "weights": {str(i): w for i, w in enumerate(weights)},
        }
    spec = kit.spec(
        aggregation=aggregation, updates_minCount=len(names), updates_maxCount=len(names)
    )
    finished = kit.run(kit.make_round(bucket, spec=spec), InlinePlatform(bucket.origin))
    assert finished.succeeded, finished.message
    return stored(bucket.get(kit.OUTPUT))


@pytest.mark.parametrize(
    ("method", "weights", "parameters"),
    [
        ("FedAvg", [3, 1, 7, 2, 5], {}),
        soak("FedMedian", None, {}),
        ("FedTrimmedAvg", None, {"beta": 0.25}),
        ("MultiKrum", [3, 1, 7, 2, 5], {"byzantine": 1, "keep": 3}),
        soak("Bulyan", None, {}),
    ],
)
def test_result_is_bit_identical_to_round(bucket, method, weights, parameters):
    names = []
    for i in range(5):
        values = np.random.default_rng(i).standard_normal(150_001)
        dtypes = (np.float64, np.float32, np.float16, ml_dtypes.bfloat16, np.int32)
        model = {np.dtype(one).name: (values * 9).astype(one) for one in dtypes}
        names.append(save(f"{9 - i}.safetensors", model | {"mask": np.array([True, False])}))
    sdk.average(names, "out.safetensors", weights=weights, method=method, parameters=parameters)
    expected = round_output(bucket, names, weights, method, **parameters)
    assert stored(Path("out.safetensors").read_bytes()) == expected


def test_quantized_weights_match_round(bucket):
    names = [save(f"{i}.safetensors", role_models.model(i)) for i in range(3)]
    sdk.average(names, "out.safetensors")
    expected = round_output(bucket, names, None, "FedAvg")
    assert stored(Path("out.safetensors").read_bytes()) == expected


def test_inputs_are_summed_in_argument_order():
    values = {"z": 1e30, "a": -1e30, "m": 3.0}
    z, a, m = (save(f"{n}/w.safetensors", {"w": np.float32([x])}) for n, x in values.items())
    for order, mean in (([z, a, m], 1.0), ([a, m, z], 0.0)):
        sdk.average(order, "out.safetensors", overwrite=True)
        assert safetensors.numpy.load_file("out.safetensors")["w"].tolist() == [mean]


def test_repeated_input_counts_twice():
    a, b = (save(f"{x}.safetensors", {"w": np.float32([x])}) for x in (3, 9))
    sdk.average([a, b, a], "out.safetensors")
    assert safetensors.numpy.load_file("out.safetensors")["w"].tolist() == [5.0]


def test_model_of_several_shards_reports_progress():
    seen, elements = [], 2_500_000
    names = files(2, elements)
    result = sdk.average(names, "new/out.safetensors", progress=lambda *pair: seen.append(pair))
    assert_mean("new/out.safetensors", [1, 1], elements)
    total = 2 * result.bytes
    assert (seen[0], seen[-1]) == ((0, total), (total, total))


@pytest.mark.parametrize(
    ("given", "used"),
    [([2, 4, 2], (2, 4, 2)), ([0.25, 0.5, 0.25], (1, 2, 1)), (["0.1", "0.2", "0.7"], (1, 2, 7))],
)
def test_weights_become_integers(given, used):
    assert sdk.average(files(), "out.safetensors", weights=given).weights == used
    assert_mean("out.safetensors", used)


def test_npy_and_npz_inputs():
    np.save("a.npy", np.float32([1, 2]))
    np.savez("b.npz", array=np.float32([3, 6]))
    sdk.average(["a.npy", "b.npz"], "out.safetensors")
    assert safetensors.numpy.load_file("out.safetensors")["array"].tolist() == [2, 4]


@pytest.mark.parametrize(
    ("weights", "config"),
    [("model.safetensors", "config.json"), ("adapter_model.safetensors", "adapter_config.json")],
)
def test_folder_gets_config_of_first_input(weights, config):
    result = sdk.average(
        [folder(n, kit.tensors(i), weights, config) for i, n in enumerate("ba")], "out"
    )
    assert {path.name for path in Path("out").iterdir()} == {weights, config, "tokenizer.json"}
    assert json.loads(Path("out/tokenizer.json").read_text()) == {"from": "b"}
    assert_mean(f"out/{weights}", [1, 1])
    assert result.warnings == ()


def test_folder_without_config_warns():
    assert [one.code for one in sdk.average(files(), "out").warnings] == ["ConfigLeftOut"]


def test_sharded_inputs_give_sharded_folder_or_one_file():
    names = [sharded(f"run-{i}", kit.tensors(i)) for i in range(2)]
    names.append(save("2.safetensors", kit.tensors(2)))
    sdk.average(names, "out.safetensors")
    assert_mean("out.safetensors", [1, 1, 1])
    sdk.average(names, "out")
    places = json.loads(Path("out/model.safetensors.index.json").read_text())["weight_map"]
    assert len(set(places.values())) == 3
    joined = {name: stored(Path("out", file).read_bytes())[name] for name, file in places.items()}
    assert joined == stored(Path("out.safetensors").read_bytes())


def test_mostly_unsharded_inputs_give_one_weights_file():
    sdk.average([*files(2), sharded("run", kit.tensors(2))], "out")
    assert [path.name for path in Path("out").glob("model*")] == ["model.safetensors"]


def test_s3_inputs_mix_with_local_ones(bucket):
    kit.upload(bucket, "one.safetensors", kit.tensors(0), prefix="")
    kit.upload_checkpoint(bucket, "run", kit.tensors(1), prefix="")
    bucket.put("run/config.json", b"{}")
    local = save("2.safetensors", kit.tensors(2))

    def average(*names, output="out.safetensors"):
        destination = LocalDestination(output, overwrite=True, flag="")
        execute_average(AverageRequest([*names]), destination, bucket.store.bucket, max)

    average("s3://federation/one.safetensors", "s3://federation/run", local)
    assert_mean("out.safetensors", [1, 1, 1])
    average(local, "s3://federation/run/model.safetensors.index.json", output="out")
    assert Path("out/config.json").read_bytes() == b"{}"
    kit.upload(bucket, "a.safetensors", kit.tensors(0), prefix="many/")
    kit.upload(bucket, "b.safetensors", kit.tensors(1), prefix="many/")
    for url in ("s3://federation/missing", "s3://federation/many/", "s3://federation"):
        with pytest.raises(UpdateError, match=f"^{url}: "):
            average(local, url)


def with_nan():
    values = kit.tensors(5)
    values["layer.bias"][3] = np.nan
    return values


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(
    ("create", "detail"),
    [
        (lambda name: save(name, with_nan()), "layer.bias"),
        (lambda name: save(name, kit.tensors(5, 2000)), "layer.weight"),
        (lambda name: Path(name).write_bytes(b"not a model"), ""),
        (lambda name: Path(name).touch(), ""),
        (lambda name: Path(name).mkdir(), ""),
        (lambda name: None, ""),
    ],
    ids=["nan", "shape", "garbage", "empty", "empty-folder", "missing"],
)
def test_bad_input_fails_by_name_without_output(create, detail, count):
    names = files(count)
    create("bad one.safetensors")
    before = tree()
    with pytest.raises(UpdateError, match=f"bad one.safetensors.*{detail}") as caught:
        sdk.average([*names, "bad one.safetensors"], "new/out")
    assert "gradsharding-inputs" not in str(caught.value)
    assert tree() == before


@pytest.mark.parametrize("is_folder", [False, True])
@pytest.mark.parametrize(
    ("name", "body", "named"),
    [
        ("model.keras", b"PK\x03\x04", "Keras.*load_model"),
        ("tf_model.h5", b"\x89HDF\r\n\x1a\n", "HDF5.*load_weights"),
        ("fsdp/__0_0.distcp", b"PK\x03\x04", "distcp.*dcp_to_torch"),
        ("model.safetensors", b"version https://git-lfs", "git lfs pull"),
    ],
)
def test_foreign_format_is_named_with_its_conversion(name, body, named, is_folder):
    path = Path("run", name)
    path.parent.mkdir(parents=True)
    path.write_bytes(body + bytes(100))
    Path("run/scheduler.pt").touch()
    with pytest.raises(UpdateError, match=f"^run.*{named}"):
        sdk.average(["run" if is_folder else path], "out")


def test_shard_that_git_lfs_did_not_fetch_is_named():
    shard = min(Path(sharded("run", kit.tensors(0))).glob("*.safetensors"))
    shard.write_bytes(b"version https://git-lfs.github.com/spec/v1\n")
    with pytest.raises(UpdateError, match=f"{shard}.*git lfs pull"):
        sdk.average(["run"], "out")


def test_adapters_with_different_configs_are_rejected():
    names = [
        folder(
            name,
            kit.tensors(0),
            "adapter_model.safetensors",
            "adapter_config.json",
            peft_type="LORA",
            lora_alpha=alpha,
        )
        for name, alpha in (("a", 8), ("b", 8), ("odd", 32))
    ]
    with pytest.raises(UpdateError, match=r"^odd: .*lora_alpha"):
        sdk.average(names, "out")


def test_input_that_changes_is_rejected():
    names = files()

    def truncate(_done, _total):
        Path(names[1]).write_bytes(b"")

    with pytest.raises(UpdateError, match=names[1]):
        sdk.average(names, "out", progress=truncate)
    assert sorted(map(str, tree())) == names


@pytest.mark.parametrize(
    ("options", "value"),
    [
        ({"weights": [1, 2]}, "2 weights"),
        ({"weights": [1, 0, 1]}, "0"),
        ({"weights": [1, float("nan"), 1]}, "(?i)nan"),
        ({"weights": [1, 1, 1], "method": "FedMedian"}, "FedMedian"),
        ({"method": "FedAdam"}, "FedAdam.*base model"),
        ({"method": "FedAvq"}, r"FedAvq.*FedAvg\?$"),
        ({"parameters": {"beta": 0.1}}, "beta"),
        ({"method": "FedTrimmedAvg", "parameters": {"beta": 0.7}}, "0.7"),
        ({"method": "Krum", "parameters": {"byzantine": 1}}, "number of inputs"),
        ({"inputs": "0.safetensors"}, "0.safetensors"),
        ({"inputs": []}, "not 0"),
        ({"output": "out.pt"}, "out.pt"),
        ({"output": "s3://bucket/out"}, "s3://bucket/out"),
    ],
)
def test_invalid_argument_is_rejected(options, value):
    with pytest.raises(sdk.UsageError, match=value):
        sdk.average(**{"inputs": files(), "output": "out", **options})


@pytest.mark.parametrize(
    "output", ["runs/a", "runs/a/out", "runs/a/model.safetensors", "runs", "link"]
)
def test_output_must_not_overlap_input(output):
    names = [folder(f"runs/{name}", kit.tensors(0)) for name in "ab"]
    Path("link").symlink_to("runs/a")
    before = tree()
    with pytest.raises(sdk.UsageError, match="runs/a"):
        sdk.average(names, output, overwrite=True)
    assert tree() == before


@pytest.mark.parametrize("output", ["out", "out.safetensors"])
def test_existing_output_needs_overwrite_and_survives_interrupt(output):
    names = files()
    sdk.average(names[:2], output)
    before = tree()
    with pytest.raises(sdk.UsageError, match="overwrite"):
        sdk.average(names, output)

    def interrupt(done, _total):
        if done:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        sdk.average(names, output, overwrite=True, progress=interrupt)
    assert tree() == before
    sdk.average(names, output, overwrite=True)
    assert_mean("out/model.safetensors" if output == "out" else output, [1, 1, 1])
    assert tree().keys() == before.keys()


def test_overwrite_removes_old_shards_but_no_unrelated_file():
    names = [folder(name, kit.tensors(0)) for name in "ab"]
    sharded("out", kit.tensors(1))
    Path("out/notes.txt").write_text("keep")
    before = tree()
    with pytest.raises(sdk.UsageError, match=r"notes\.txt"):
        sdk.average(names, "out", overwrite=True)
    assert tree() == before
    Path("out/notes.txt").unlink()
    sdk.average(names, "out", overwrite=True)
    found = {path.name for path in Path("out").iterdir()}
    assert found == {"model.safetensors", "config.json", "tokenizer.json"}


def test_masked_updates_are_rejected_by_name():
    words = {"weight": np.arange(4, dtype=np.uint32)}
    for name in ("north.safetensors", "south.safetensors"):
        safetensors.numpy.save_file(words, name, {"gradsharding.masked": "statement"})
    with pytest.raises(UpdateError, match=r"north\.safetensors.*masked update"):
        sdk.average(["north.safetensors", "south.safetensors"], "mean.safetensors")
    assert not Path("mean.safetensors").exists()


def test_npy_in_fortran_order_is_averaged_with_one_in_c_order():
    values = np.arange(6.0).reshape(2, 3)
    np.save("a.npy", np.asfortranarray(values))
    np.save("b.npy", 3 * values)
    sdk.average(["a.npy", "b.npy"], "mean.safetensors")
    np.testing.assert_equal(safetensors.numpy.load_file("mean.safetensors"), {"array": 2 * values})

"""``init`` on a real S3 server."""

import json
import re
import shlex
import uuid
from pathlib import Path

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load, save, save_file
from support.encoded_updates import encoded_update

from gradsharding._site.federation.secure.identity_file import create_identity
from gradsharding.api.series import RetentionSpec, load_series
from gradsharding.formats.metadata.content import CONTENT
from gradsharding_reducer.methods import METHODS, built_in

TENSORS = {
    "a": np.arange(3, dtype="f2"),
    "b": np.arange(70_000, dtype="f4").reshape(7, -1),
    "empty": np.zeros((0, 2), "f4"),
    "c": np.arange(5, dtype="i8"),
}
SHARDS = {
    "model-00001-of-00002.safetensors": ("a", "b"),
    "model-00002-of-00002.safetensors": ("empty", "c"),
}
REQUIRED = {
    "FedTrimmedAvg": "beta=0.34",
    "MultiKrum": "keep=2",
    "Bulyan": "byzantine=0",
    "FedAdagrad": "serverLearningRate=0.01",
}
CONFIG = {"config.json": b'{"model_type": "gpt2"}', "tokenizer.json": b"{}", "merges.txt": b""}


@pytest.fixture
def bucket(seaweedfs, monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    monkeypatch.setenv("AWS_ENDPOINT_URL", seaweedfs.endpoint)
    for name in ("AWS_SESSION_TOKEN", "AWS_REGION", "AWS_PROFILE", "AWS_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    save_file(TENSORS, "first.safetensors")
    return seaweedfs.create_bucket("transfers")


@pytest.fixture
def prefix():
    return f"{uuid.uuid4().hex}/Chat_v2/"


@pytest.fixture
def init(bucket, command, prefix):
    def run(model, *options, target=f"s3://transfers/{prefix}"):
        return command("init", str(model), target, "--clients", "3", *options)

    return run


def write_folder(files):
    for name, body in files.items():
        path = Path("model", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(body)
    return Path("model")


def sharded_folder():
    files = {file: save({n: TENSORS[n] for n in names}) for file, names in SHARDS.items()}
    index = {"weight_map": {name: file for file, names in SHARDS.items() for name in names}}
    return write_folder(
        files | CONFIG | {"model.safetensors.index.json": json.dumps(index).encode()}
    )


def read_series():
    return load_series(Path("series.yaml").read_text(encoding="utf-8"), "series.yaml")


def stored(bucket, prefix):
    return {info.key.removeprefix(prefix): info.etag for info in bucket.list(prefix)}


def assert_tensors(body, expected):
    found = load(body)
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        np.testing.assert_array_equal(found[name], tensor, strict=True)


def test_init_writes_series_without_credentials(init, bucket, prefix, seaweedfs):
    status, out, _ = init("first.safetensors", "--rounds", "7", "--min-clients", "2")
    series = read_series()
    first = series.round(1, None)
    assert (status, series.name, series.rounds) == (0, "chat-v2", 7)
    assert (first.updates.min_count, first.updates.max_count) == (2, 3)
    assert series.template["updates"]["selection"] == "Rotating"
    assert (first.store.endpoint, first.output.config_from) == (seaweedfs.endpoint, None)
    assert_tensors(bucket.get(series.initial_model), TENSORS)
    assert f"s3://transfers/{prefix}latest.json --final final/" in out
    for secret in (seaweedfs.access_key, seaweedfs.secret_key):
        assert secret not in Path("series.yaml").read_text() + out


def test_init_samples_members(init_with):
    options = ("--members=a,b,c,d,e,f", "--sample=3", "--seed=7", "--compression=Int8")
    status, _, err = init_with(*options)
    assert status == 0
    assert "warning" not in err
    series = read_series()
    assert (series.sampling.count, series.sampling.seed) == (3, 7)
    assert series.round(1, None).updates.min_count == 2


@pytest.mark.parametrize(
    ("options", "retention"),
    [
        ((), RetentionSpec(updates=2)),
        (("--keep-updates", "1"), RetentionSpec(updates=1)),
        (("--keep-updates", "all"), None),
    ],
)
def test_updates_of_two_rounds_and_all_models_are_kept_by_default(init, options, retention):
    status, _, err = init("first.safetensors", *options)
    assert status == 0, err
    assert read_series().retention == retention


@pytest.mark.parametrize("value", ["0", "-1", "none", "", "1.5"])
def test_invalid_number_of_kept_updates_is_rejected(init, value):
    status, _, err = init("first.safetensors", f"--keep-updates={value}")
    assert (status, "--keep-updates" in err) == (2, True)


@pytest.mark.parametrize(("clients", "status"), [("4", 2), ("5", 0)])
def test_trimmed_mean_needs_beta_only_if_the_default_trims_nothing(init, clients, status):
    result = init("first.safetensors", "--method", "FedTrimmedAvg", "--clients", clients)
    assert (result[0], "--parameter beta" in result[2]) == (status, bool(status))


def test_best_mode_is_not_inferred_from_a_negated_name(init):
    status, _, err = init("first.safetensors", "--best", "neg_log_loss")
    assert (status, "--best-mode" in err) == (2, True)
    assert init("first.safetensors", "--best", "neg_log_loss", "--best-mode", "Max")[0] == 0


def test_commented_settings_are_valid(init):
    init("first.safetensors", "--keep-updates", "all")
    text = re.sub("# (best|retention):", r"\1:", Path("series.yaml").read_text())
    series = load_series(text, "series.yaml")
    assert series.best.metric == "loss"
    assert series.retention is not None


@pytest.mark.parametrize("method", sorted(built_in().keys() - {"ModularSum"}))
def test_init_supports_method(init, method):
    options = ["--method", method]
    if method in REQUIRED:
        status, _, err = init("first.safetensors", *options)
        assert (status, REQUIRED[method].partition("=")[0] in err) == (2, True)
        options += ["--parameter", REQUIRED[method]]
    status, out, err = init("first.safetensors", *options)
    assert status == 0, err
    assert ("--uniform" in out) != METHODS[method].takes_weights
    assert read_series().round(2, 1).aggregation.method == method


@pytest.mark.parametrize(("method", "option"), [("FedMedian", "Int8"), ("FedAdam", "int4")])
def test_init_enables_compression(init, prefix, method, option):
    status, _, err = init("first.safetensors", "--method", method, "--compression", option)
    assert status == 0, err
    second = read_series().round(2, 1)
    assert second.output.patch == option.capitalize()
    assert second.aggregation.state.prefix == f"{prefix}1/state/"


def test_init_chooses_memory_for_one_bit_before_it_uploads(init, bucket, prefix):
    Path("series.yaml").write_text("another series")
    assert init("first.safetensors", "--compression", "int1")[0] == 2
    assert not stored(bucket, prefix)
    Path("series.yaml").unlink()
    for _ in range(2):
        status, _, err = init("first.safetensors", "--compression", "int1")
        assert status == 0, err
    assert read_series().template["function"] == {"memoryMiB": 256}


def test_init_rejects_unknown_compression(init, bucket, prefix):
    status, _, err = init("first.safetensors", "--compression", "Int2")
    assert status == 2
    assert all(word in err for word in ("Int2", "Int8", "--compression"))
    assert not stored(bucket, prefix)


def test_shards_become_one_aligned_file(init, bucket, prefix):
    status, _, err = init(sharded_folder())
    assert (status, "warning" in err) == (0, False)
    assert stored(bucket, f"{prefix}0/").keys() == {"model.safetensors", *CONFIG}
    body = bucket.get(read_series().initial_model)
    assert_tensors(body, TENSORS)
    header = json.loads(body[8 : 8 + int.from_bytes(body[:8], "little")])
    assert all(header[n]["data_offsets"][0] % one.itemsize == 0 for n, one in TENSORS.items())
    assert read_series().round(1, None).output.config_from == f"{prefix}0/"
    assert {name: bucket.get(f"{prefix}0/{name}") for name in CONFIG} == CONFIG


def test_numpy_files_are_converted(init, bucket, prefix):
    np.save("flat.npy", TENSORS["b"])
    np.savez("named.npz", w=TENSORS["b"])
    for file, name in (("flat.npy", "array"), ("named.npz", "w")):
        assert init(file, "-o", f"{name}.yaml", target=f"s3://transfers/{prefix}{name}")[0] == 0
        assert_tensors(bucket.get(f"{prefix}{name}/0/model.safetensors"), {name: TENSORS["b"]})


def test_adapter_keeps_its_name_and_private_files_stay_local(init, bucket, prefix):
    uploaded = {"adapter_model.safetensors": save(TENSORS), "adapter_config.json": b'{"r": 8}'}
    private = {"patients.json": b"[]", ".cache/config.json": b"{}", "README.md": b"card"}
    status, out, _ = init(write_folder(uploaded | private), "--json")
    assert (status, stored(bucket, f"{prefix}0/").keys()) == (0, uploaded.keys())
    assert read_series().round(1, None).output.key == f"{prefix}1/adapter_model.safetensors"
    (warning,) = json.loads(out)["warnings"]
    assert "'patients.json'" in warning["message"]


MLX = {"adapters.safetensors": save(TENSORS), "adapter_config.json": b'{"num_layers": 1}'}


def test_mlx_adapter_keeps_its_name(init, bucket, prefix):
    assert init(write_folder(MLX))[0] == 0
    assert stored(bucket, f"{prefix}0/").keys() == MLX.keys()
    assert read_series().round(1, None).output.key == f"{prefix}1/adapters.safetensors"
    assert init("first.safetensors", "-o", "other.yaml")[0] == 4


def test_repeating_init_sends_only_missing_files(init, bucket, prefix):
    model = sharded_folder()
    init(model)
    before, text = stored(bucket, prefix), Path("series.yaml").read_bytes()
    status, out, _ = init(model, "--json")
    assert (status, json.loads(out)["bytes_sent"]) == (0, 0)
    bucket.delete([f"{prefix}0/tokenizer.json"])
    assert json.loads(init(model, "--json")[1])["bytes_sent"] == len(CONFIG["tokenizer.json"])
    assert (stored(bucket, prefix), Path("series.yaml").read_bytes()) == (before, text)


@pytest.mark.parametrize("name", ["model.safetensors", "adapter_model.safetensors", "merges.txt"])
def test_init_rejects_prefix_of_another_model(init, bucket, prefix, name):
    bucket.put(f"{prefix}0/{name}", b"other")
    before = stored(bucket, prefix)
    status, _, err = init(sharded_folder())
    assert (status, f"{prefix}0/{name}" in err) == (4, True)
    assert stored(bucket, prefix) == before
    assert not Path("series.yaml").exists()


def test_init_keeps_a_different_file(init, bucket, prefix):
    Path("series.yaml").write_text("edited")
    status, _, err = init("first.safetensors")
    assert (status, "series.yaml" in err) == (2, True)
    assert (Path("series.yaml").read_text(), stored(bucket, prefix)) == ("edited", {})


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["first.safetensors", "--method", "fedavg"], "'fedavg'"),
        (["first.safetensors", "--min-clients", "4"], "--clients"),
        (["first.safetensors", "--name", "No Name"], "--name"),
        (["first.safetensors", "-o", "missing/series.yaml"], "missing"),
        (["truncated.safetensors"], "truncated.safetensors"),
        (["first.safetensors::ema"], "cannot select 'ema'"),
        (["missing.pt::ema"], "missing.pt::ema"),
        (["deltas.safetensors"], "deltas.safetensors"),
        (["encoded.safetensors"], "encoded update"),
        (["model"], "model-00002-of-00002.safetensors"),
        (["model/model-00001-of-00002.safetensors"], "model-00001-of-00002.safetensors"),
    ],
)
def test_invalid_input_changes_nothing(init, bucket, prefix, arguments, named):
    (sharded_folder() / "model-00002-of-00002.safetensors").unlink()
    Path("truncated.safetensors").write_bytes(save(TENSORS)[:-1])
    save_file(TENSORS, "deltas.safetensors", {CONTENT: "Deltas"})
    Path("encoded.safetensors").write_bytes(encoded_update({"w": np.ones(2)}, {"w": "bf16"}, {}))
    status, _, err = init(*arguments)
    assert (status, named in err) == (2, True), err
    assert not stored(bucket, prefix)
    assert not Path("series.yaml").exists()


@pytest.mark.parametrize("target", ["transfers/a/", "s3://transfers/", "s3://transfers/{round}/"])
def test_init_rejects_invalid_destination(init, target):
    assert init("first.safetensors", target=target)[0] == 2
    assert not Path("series.yaml").exists()


def test_yaml_and_commands_are_quoted(init, prefix):
    prefix += "it's $HOME: é [x]/"
    status, out, _ = init("first.safetensors", "-o", "my file", target=f"s3://transfers/{prefix}")
    run, join, _ = (shlex.split(line) for line in out.splitlines() if not line.startswith("#"))
    assert (status, run) == (0, ["gradsharding", "run", "my file"])
    assert join[:3] == ["gradsharding", "join", f"s3://transfers/{prefix}latest.json"]
    series = load_series(Path("my file").read_text(encoding="utf-8"), "my file")
    assert series.pointer.key == f"{prefix}latest.json"


@pytest.fixture
def init_with(bucket, command, prefix):
    return lambda *options: command(
        "init", "first.safetensors", f"s3://transfers/{prefix}", *options
    )


@pytest.mark.parametrize(("names", "majority"), [("a", 1), ("no, 010,null", 2), ("a,b,c,d", 3)])
def test_init_writes_members(init_with, names, majority):
    assert init_with("--members", names)[0] == 0
    series = read_series()
    updates = series.round(1, None).updates
    assert [one.name for one in series.members] == names.replace(" ", "").split(",")
    assert (series.on_round_failure, updates.min_count) == ("Skip", majority)
    assert series.awaits_silent
    assert "maxCount" not in Path("series.yaml").read_text()


def test_init_asks_trainers_for_scores_beside_an_evaluator(init_with):
    _, out, _ = init_with("--members", "north", "--evaluators", "lab", "--evaluation")
    assert load_series(Path("series.yaml").read_text(), "series.yaml").scorers == ("north", "lab")
    assert 'north.json --exec "python train.py" --evaluate "python evaluate.py"' in out


def test_init_without_rounds_needs_no_trainer(init_with):
    _, out, _ = init_with("--members", "north,south", "--rounds", "0")
    series = load_series(Path("series.yaml").read_text(), "series.yaml")
    assert (series.rounds, series.scorers) == (0, ("north", "south"))
    assert 'gradsharding join --urls north.json --evaluate "python evaluate.py"' in out
    assert "gradsharding report series.yaml" in out
    assert "train" not in out


def test_init_adds_evaluators(init_with):
    _, out, _ = init_with("--members", "north", "--evaluators", "lab")
    series = read_series()
    assert series.evaluators == ("lab",)
    assert series.round(1, None).updates.min_count == 1
    assert [line for line in out.splitlines() if line.startswith("gradsharding join")] == [
        'gradsharding join --urls north.json --exec "python train.py"',
        'gradsharding join --urls lab.json --evaluate "python evaluate.py"',
    ]


def test_init_prints_commands_of_members(init_with):
    _, out, _ = init_with("--members", "north,south", "-o", "my $series.yaml")
    lines = [shlex.split(line)[1:] for line in out.splitlines() if line.startswith("gradsharding")]
    assert lines[:4] == [
        ["invite", "my $series.yaml", "--all"],
        ["run", "my $series.yaml"],
        ["join", "--urls", "north.json", "--exec", "python train.py"],
        ["join", "--urls", "south.json", "--exec", "python train.py"],
    ]


@pytest.mark.parametrize(
    ("options", "mode"),
    [(["val/loss"], "Min"), (["accuracy"], "Max"), (["score", "--best-mode", "max"], "Max")],
)
def test_init_sets_best_metric(init_with, options, mode):
    assert init_with("--members", "a,b", "--best", *options)[0] == 0
    best = read_series().best
    assert (best.metric, best.mode) == (options[0], mode)


@pytest.mark.parametrize(
    ("options", "pattern"),
    [
        ("", "--members.*--clients"),
        ("--members a --clients 1", "--members.*--clients"),
        ("--members a,b,a", "'a'.*--members"),
        ("--members a,", r"members\[1\].*--members"),
        ("--members ../a", r"\.\./a.*--members"),
        ("--members a,b --min-clients 3", "--min-clients is 3"),
        ("--clients 2 --sample 1", "needs --members"),
        ("--members a,b --seed 1", "needs --sample"),
        ("--members a,b --sample 3", "--sample is 3"),
        ("--members a,b --sample 1 --min-clients 2", "minCount is 2.*--min-clients"),
        ("--members a,b --sample 1 --seed 2147483648", "2147483648.*--seed"),
        ("--members a --best score", "score.*--best-mode"),
        ("--members a --best loss --best-mode up", "Up.*--best-mode"),
        ("--members a --best-mode Min", "needs --best"),
    ],
)
def test_init_rejects_invalid_members_and_best(init_with, bucket, prefix, options, pattern):
    status, _, err = init_with(*options.split())
    assert status == 2
    assert re.search(pattern, err, re.DOTALL)
    assert not stored(bucket, prefix)
    assert not Path("series.yaml").exists()


@pytest.mark.parametrize("options", [(), ("--compression", "Int8")])
def test_init_excludes_tensors(init, options):
    status, out, _ = init("first.safetensors", "--exclude", "a", "--exclude", "[c]*", *options)
    assert status == 0
    assert read_series().round(1, None).updates.tensors.exclude == ("a", "[c]*")
    assert "--keep-local" in out


def test_init_excludes_buffers_that_an_adapter_lacks(init):
    adapter = {"base_model.model.conv.lora_A.weight": np.ones((2, 2), np.float32)}
    save_file(adapter, "adapter.safetensors")
    for mistaken in ("*.clasifier.*", "*clasifier*", "conv", "*.lora_A"):
        status, _, err = init("adapter.safetensors", "--exclude", mistaken)
        assert status == 2
        assert "*.running_*" in err

    status, _, _ = init("adapter.safetensors", "--exclude", "*.running_*")
    assert status == 0
    assert read_series().round(1, None).updates.tensors.exclude == ("*.running_*",)


@pytest.mark.parametrize(
    ("patterns", "named"),
    [
        (["a", "head.*"], "'head.*' matches none"),
        (["*"], "leaves no floating-point tensor"),
        (["a", "b"], "leaves no floating-point tensor"),
        ([""], "Change --exclude"),
    ],
)
def test_init_rejects_mistaken_pattern_before_uploading(init, bucket, prefix, patterns, named):
    status, _, err = init("first.safetensors", *(f"--exclude={pattern}" for pattern in patterns))
    assert status == 2
    assert named in " ".join(err.split())
    assert not stored(bucket, prefix)
    assert not Path("series.yaml").exists()


def test_init_adds_buffers_to_the_default_ones_and_can_be_repeated(init):
    save_file(TENSORS | {"bn.running_var": np.ones(3, "f4")}, "first.safetensors")
    for _ in range(2):
        assert init("first.safetensors", "--buffers", "a")[0] == 0
    assert read_series().round(1, None).aggregation.buffers == ("a", "*.running_var")


@pytest.mark.parametrize("pattern", ["variance", "a,b", ""])
def test_init_rejects_mistaken_buffers_before_uploading(init, bucket, prefix, pattern):
    status, _, err = init("first.safetensors", "--buffers", pattern)
    assert status == 2
    assert "--buffers" in err
    assert not stored(bucket, prefix)
    assert not Path("series.yaml").exists()


def test_parameters_settings_and_patience_reach_the_file(init):
    options = shlex.split(
        "--method FedAvgM --parameter serverMomentum=0.9 --parameter nesterov=true "
        "--setting lr=1e-5 --setting on=no --setting 'text=a: {b} # 🙂' --setting sizes=[1,2] "
        "--best loss --patience 3 --json"
    )
    status, out, _ = init("first.safetensors", *options)
    series = read_series()
    assert (status, json.loads(out)["warnings"], series.best.patience) == (0, [], 3)
    parameters = series.round(1, None).aggregation.parameters
    assert (parameters["serverMomentum"], parameters["nesterov"]) == (0.9, True)
    expected = {"lr": 1e-5, "on": "no", "text": "a: {b} # 🙂", "sizes": [1, 2]}
    assert series.trainer_settings == expected


def test_secure_series_takes_settings(bucket, command, prefix):
    members = [f"{name}={create_identity(Path(name)).public_key}" for name in "abc"]
    options = ["--secure", "--members", ",".join(members), "--setting", "lr=0.5"]
    for _ in range(2):
        assert command("init", "first.safetensors", f"s3://transfers/{prefix}", *options)[0] == 0
    assert read_series().trainer_settings == {"lr": 0.5}


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ("--method FedAvgM", "NoMomentum"),
        ("--setting lr=0,01", "SuspiciousSetting"),
        ("--setting clip=None", "SuspiciousSetting"),
    ],
)
def test_likely_mistake_causes_a_warning(init, options, code):
    _, out, _ = init("first.safetensors", *options.split(), "--json")
    assert [warning["code"] for warning in json.loads(out)["warnings"]] == [code]


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ("--parameter lr=1", "--setting"),
        ("--method FedAvgM --parameter momentum=0.9", "serverMomentum"),
        ("--method FedAvgM --parameter serverMomentum=2", "--parameter serverMomentum"),
        ("--method FedAvgM --parameter serverMomentum=null", "--parameter serverMomentum"),
        ("--setting lr=nan", "--setting"),
        ("--setting sizes=[1,", "--setting sizes"),
        ("--patience 2", "--best"),
    ],
)
def test_invalid_assignment_or_patience_uploads_nothing(init, bucket, prefix, options, named):
    status, _, err = init("first.safetensors", *options.split())
    assert (status, stored(bucket, prefix)) == (2, {})
    assert named in err


@pytest.mark.parametrize(
    ("options", "total"),
    [
        (("--rounds", "10", "--keep-updates", "all"), "11.5 MB"),
        (("--rounds", "10000", "--keep-updates", "all"), "11.2 GB"),
        (("--rounds", "10000"), "2.8 GB"),
    ],
)
def test_init_says_what_the_series_will_store(init, options, total):
    status, out, err = init("first.safetensors", *options)
    assert status == 0, err
    assert total in out + err


@pytest.mark.parametrize("model", ["initial.npz", "first.safetensors", "model"])
def test_repeated_init_accepts_a_model_that_it_stored_with_its_order(init, bucket, model):
    np.savez("initial.npz", weight=np.ones(2), bias=np.zeros(2))
    sharded_folder()
    assert [init(model)[0] for _ in range(2)] == [0, 0]
    key = read_series().initial_model
    assert b"tensor_order" in bucket.get(key)


def test_order_is_added_with_the_format_that_loaders_then_require(init, bucket):
    assert init("first.safetensors")[0] == 0
    Path("stored.safetensors").write_bytes(bucket.get(read_series().initial_model))
    with safe_open("stored.safetensors", "np") as file:
        assert file.metadata().keys() == {"format", "tensor_order"}
        assert file.metadata()["format"] == "pt"


def test_torchao_model_keeps_all_room_for_its_metadata(init, bucket):
    described = dict.fromkeys(TENSORS, '{"_type": "Tensor"}')
    save_file(TENSORS, "ao.safetensors", described | {"tensor_names": json.dumps(list(TENSORS))})
    assert init("ao.safetensors")[0] == 0
    assert bucket.get(read_series().initial_model) == Path("ao.safetensors").read_bytes()

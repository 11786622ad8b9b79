"""``init`` copies the mark of a model's buffers into a series that has not begun."""

import json
import uuid
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

from gradsharding import sdk
from gradsharding._tools.session.resources import read_series
from gradsharding.formats.metadata.buffers import BUFFERS
from gradsharding.formats.metadata.loaders import ORDER
from gradsharding.formats.metadata.order import order_mark
from gradsharding.formats.metadata.preparation import labels_mark
from gradsharding.formats.safetensors import write_packed

SIZES = {"bn.running_var": 4, "fc.weight": 4096, "norm._var": 4, "table": 4096}
MARK = ["*._var", "table"]
FILE = Path("series.yaml")


def model(mark=None, more=()):
    metadata = {"num_examples": "1"} | ({} if mark is None else {BUFFERS: json.dumps(mark)})
    header = write_packed(
        [(name, "F32", [size]) for name, size in SIZES.items()], metadata | dict(more)
    )
    return header + np.ones(sum(SIZES.values()), "f4").tobytes()


@pytest.fixture
def store(seaweedfs, monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    monkeypatch.setenv("AWS_ENDPOINT_URL", seaweedfs.endpoint)
    monkeypatch.chdir(tmp_path)
    bucket = seaweedfs.create_bucket(f"marks-{uuid.uuid4().hex[:12]}")
    yield bucket
    seaweedfs.remove_bucket(bucket.name)


@pytest.fixture
def init(store, command):
    """Return a function that runs ``init``, and returns the series' buffers and the warnings."""

    def run(mark, *options):
        Path("first.safetensors").write_bytes(model(mark))
        target = f"s3://{store.name}/s/"
        status, out, err = command(
            "init", "first.safetensors", target, "--clients", "1", "--json", *options
        )
        assert status == 0, err
        return read_series(FILE).round(1, None).aggregation.buffers, json.loads(out)["warnings"]

    return run


@pytest.mark.parametrize(
    ("mark", "options", "expected"),
    [
        (None, [], None),
        (MARK, [], ("*._var", "*.running_var", "table")),
        (MARK, ["--exclude", "norm.*"], ("*.running_var", "table")),
        (MARK, ["--buffers", "fc.*"], ("fc.*", "*.running_var", "*._var", "table")),
        (MARK, ["--buffers", "none"], ("*.running_var",)),
        ([], ["--exclude", "bn.*"], ()),
    ],
)
def test_mark_becomes_the_setting_and_is_not_stored(init, store, mark, options, expected):
    for _ in range(2):
        assert init(mark, *options) == (expected, [])
    assert store.get("s/0/model.safetensors") == model(more=order_mark(list(SIZES), ORDER))


def test_classifier_that_is_saved_again_equals_the_stored_one(store, command):
    store.put("s/0/model.safetensors", model(more=order_mark(list(SIZES), ORDER)))
    Path("first.safetensors").write_bytes(model(more=labels_mark({0: "bad", 1: "good"})))
    status, _, error = command(
        "init", "first.safetensors", f"s3://{store.name}/s/", "--clients", "1"
    )
    assert status == 0, error


def test_large_buffer_stays_compressed(init):
    buffers, (warning,) = init(MARK, "--compression", "Int8")
    assert buffers == ("*._var", "*.running_var")
    assert warning["code"] == "BuffersUnmatched"
    assert "'table'" in warning["message"]


def test_custom_method_gets_the_buffers(init):
    Path("mean.py").write_text("def mean(deltas, shares):\n    return shares @ deltas\n")
    assert init(MARK, "--method", "mean.py") == (None, [])


@pytest.mark.parametrize("first_mark", [None, MARK], ids=["earlier release", "marked"])
def test_series_keeps_its_roles_when_init_is_repeated(init, store, first_mark):
    options = ("--method", "FedAdam", "--rounds", "1")
    began_with = init(first_mark, *options)
    assert init(MARK, *options) == began_with
    store.put("s/1/updates/a.safetensors", model(MARK))
    sdk.run_series(FILE)
    text = FILE.read_text()

    FILE.unlink()
    init(MARK, *options)

    assert FILE.read_text() == text


def test_repeated_init_does_not_lose_edits_in_silence(init, store, command):
    init(None, "--rounds", "1")
    FILE.unlink()
    assert init(None, "--rounds", "1") == (None, [])  # no series has begun
    FILE.write_text(FILE.read_text() + "# edited\n")
    store.put("s/1/updates/a.safetensors", model())
    sdk.run_series(FILE)

    status, _, err = command("init", "first.safetensors", f"s3://{store.name}/s/", "--clients", "1")
    assert status == 2
    assert "delete" not in err.lower()
    FILE.unlink()
    assert init(None, "--rounds", "1") == (None, [])


@pytest.mark.parametrize(
    "options",
    [["--rounds", "2"], ["--method", "FedAdam"], ["--setting", "lr=0.1"], ["--name", "other"]],
    ids=lambda options: options[0],
)
def test_init_refuses_a_used_prefix_with_other_settings(init, store, command, options):
    init(None, "--rounds", "1")
    store.put("s/1/updates/a.safetensors", model())
    sdk.run_series(FILE)
    FILE.unlink()
    arguments = ["first.safetensors", f"s3://{store.name}/s/", "--clients", "1", "--rounds", "1"]
    status, _, err = command("init", *arguments, *options)
    assert (status, FILE.exists()) == (2, False)
    assert "another prefix" in " ".join(err.split())


@pytest.mark.parametrize(("given", "expected"), [("none", ()), ("arr_[34]", ("arr_[34]",))])
def test_optimizer_needs_to_know_the_buffers_of_unnamed_arrays(store, command, given, expected):
    np.savez("first.npz", np.ones((4, 4), "f4"), *np.ones((4, 4), "f4"))
    arguments = ["first.npz", f"s3://{store.name}/s/", "--clients", "1", "--method", "FedAdam"]
    status, _, err = command("init", *arguments)
    assert (status, list(store.list("s/"))) == (2, [])
    assert '["arr_3", "arr_4"]' in " ".join(err.split())
    assert command("init", *arguments, "--buffers", given)[0] == 0
    assert read_series(FILE).round(1, None).aggregation.buffers == expected


def test_rejected_large_values_count_in_the_new_series_that_is_advised(store, command):
    table = np.random.default_rng(0).standard_normal((64, 64), "f4")
    safetensors.numpy.save_file({"table": table}, "first.safetensors")

    def run_round(model, prefix, *options):
        options += ("--clients", "4", "--min-clients", "3", "--deadline", "1", "--rounds", "1")
        file = f"{prefix}.yaml"
        status, _, err = command(
            "init", model, f"s3://{store.name}/{prefix}/", "-o", file, *options
        )
        assert status == 0, err
        for site, factor in enumerate((1, 1, 1, 1e7)):
            body = safetensors.numpy.save({"table": factor * (table + 0.01)}, {"num_examples": "1"})
            store.put(f"{prefix}/1/updates/{site}.safetensors", body)
        assert command("run", file)[0] == 0
        Path("latest.safetensors").write_bytes(store.get(f"{prefix}/1/model.safetensors"))
        return json.loads(store.get(f"{prefix}/1/model.safetensors.manifest.json"))["rejected"]

    [rejected] = run_round("first.safetensors", "first")
    assert "new series from the latest model" in rejected["reason"]
    assert run_round("latest.safetensors", "next", "--buffers", "table") == []
    mean = safetensors.numpy.load_file("latest.safetensors")["table"]
    np.testing.assert_allclose(mean, (3 + 1e7) / 4 * (table + 0.01), rtol=1e-5)

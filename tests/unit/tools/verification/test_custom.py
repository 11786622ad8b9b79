"""Verify rounds of a user's own function."""

import json
from dataclasses import replace

import ml_dtypes
import numpy as np
import pytest
from support.custom_rounds import (
    BASE,
    EVERYTHING,
    EXAMPLES,
    STATE,
    custom_spec,
    fill,
    model,
    put_update,
    site_metrics,
    write_method,
)
from support.encoded_updates import DELTAS, encoded_checkpoint, encoded_update
from support.inline_platform import InlinePlatform
from support.round_fixtures import bucket, store
from support.round_kit import OUTPUT, PREFIX, Clock, document, make_round, run, spec

from gradsharding._tools.custom_methods.method_file import declare
from gradsharding._tools.verification.verify import verify
from gradsharding.errors import ResourceError, RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.declaration import FILE_VARIABLE, MethodUnavailable
from gradsharding_reducer.custom.loading import load

__all__ = ["bucket", "store"]

INDEX = f"{PREFIX}site-1/model.safetensors.index.json"


@pytest.fixture
def path(tmp_path):
    return write_method(tmp_path, EVERYTHING)


@pytest.fixture
def aggregate(bucket, monkeypatch):
    """Run a round of a file. The variable stays set, so a careless verification would find it."""

    def aggregate(path, aggregation=(), number=None, **changes):
        monkeypatch.setenv(FILE_VARIABLE, str(path))
        function = declare(path, {}).function
        function = replace(function, round=number or function.round)
        finish(bucket, custom_spec(function, aggregation, **changes))

    return aggregate


def finish(bucket, wanted):
    round_ = make_round(bucket, wanted.digest()[:16], Clock(step=1.0), wait=False, spec=wanted)
    finished = run(round_, InlinePlatform(bucket.origin))
    assert finished.succeeded, finished.message


def difference(bucket, path, key=OUTPUT, **options):
    return verify(bucket, bucket, key, method_file=path, **options).difference


def edit_manifest(bucket, change):
    manifest = document(bucket)
    change(manifest)
    bucket.put(f"{OUTPUT}.manifest.json", json.dumps(manifest).encode())


@pytest.mark.parametrize("name", ["fednova", "qfedavg", "geometric_median", "sign_election"])
def test_example_is_verified(bucket, aggregate, name):
    fill(bucket)
    aggregate(EXAMPLES / f"{name}.py")
    assert difference(bucket, EXAMPLES / f"{name}.py") is None


@pytest.mark.parametrize(
    ("updates", "aggregation", "changes"),
    [
        ({}, {}, {}),
        ({"sites": 1}, {}, {"updates_minCount": 1}),
        ({"sites": 17}, {"maxWeightShare": 0.08}, {}),
        ({"deltas": False}, {}, {"updates_content": "Weights"}),
        ({"deltas": False}, {"buffers": []}, {"updates_content": "Weights"}),
        ({"encoding": "int8"}, {}, {"output_patch": "Int4"}),
        ({}, {}, {"updates_tensors": {"exclude": ["head.*"]}}),
        ({}, {}, {"updates_maxCount": 3}),
    ],
)
@pytest.mark.slow
def test_two_rounds_are_verified(bucket, aggregate, path, updates, aggregation, changes):
    fill(bucket, **updates)
    aggregate(path, aggregation, **changes)
    before = {"base": {"key": OUTPUT}, "state": {"prefix": STATE}}
    outputs = {"output_key": "2.safetensors", "output_statePrefix": "state/2/"}
    aggregate(path, aggregation | before, 2, **changes, **outputs)

    assert difference(bucket, path) is None
    assert difference(bucket, path, "2.safetensors", block_elements=5000) is None


@pytest.mark.parametrize("dtype", [np.float32, ml_dtypes.bfloat16])
@pytest.mark.parametrize("changes", [{}, {"output_patch": "Int8"}, {"updates_content": "Weights"}])
def test_preserved_infinities_are_verified(bucket, aggregate, path, changes, dtype):
    has_deltas = "updates_content" not in changes
    base = np.array([1, 2, -np.inf, -np.inf if has_deltas else 3], dtype)
    bucket.put(BASE, encoded_update({"w": base}, metadata={}))
    for number in range(3):
        values = np.array([number + 2, np.inf, -np.inf, number], dtype)
        put_update(bucket, number, {"w": values}, deltas=has_deltas)
    aggregate(path, **changes)
    assert difference(bucket, path) is None


def test_metrics_are_found_in_an_index_and_in_object_metadata(bucket, aggregate, path):
    bucket.put(BASE, encoded_update(model(0), metadata={}))
    metrics = [json.dumps(site_metrics(number)) for number in range(2)]
    body = encoded_update(model(1))
    bucket.put(f"{PREFIX}site-0.safetensors", body, metadata={"gradsharding-metrics": metrics[0]})
    groups = [{name: values} for name, values in model(2).items()]
    files = encoded_checkpoint(groups, {}, DELTAS | {"gradsharding.metrics": metrics[1]})
    for name, body in files.items():
        bucket.put(f"{PREFIX}site-1/{name}", body)
    aggregate(path)
    assert difference(bucket, path) is None

    bucket.put(INDEX, bucket.get(INDEX).replace(b"8.0", b"9.0"))
    with pytest.raises(RoundFailed) as caught:
        difference(bucket, path)
    assert caught.value.reason is Reason.UPDATE_GONE


def test_function_may_overwrite_its_arguments_and_print(bucket, aggregate, tmp_path, capsys):
    source = """
        def method(deltas, shares, sites, metrics, base, gram):
            print("called")
            step = shares @ deltas * metrics["steps"][0] * len(sites) / gram[0, 0]
            for argument in (deltas, shares, metrics["steps"], base, gram):
                argument *= -2
            sites.clear()
            return step
    """
    fill(bucket)
    aggregate(path := write_method(tmp_path, source))
    capsys.readouterr()
    assert difference(bucket, path) is None
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize(
    ("key", "tensor"),
    [(OUTPUT, "layer.weight"), (f"{STATE}state1.safetensors", "state1 of layer.weight")],
)
def test_flipped_bit_is_found(bucket, aggregate, path, key, tensor):
    fill(bucket)
    aggregate(path)
    body = bytearray(bucket.get(key))
    body[-1000] ^= 1
    bucket.put(key, bytes(body))
    assert difference(bucket, path).tensor == tensor


def test_manifest_with_another_round_differs(bucket, aggregate, path):
    fill(bucket)
    aggregate(path)
    edit_manifest(bucket, lambda manifest: manifest["method"]["custom"].update(round=2))
    assert difference(bucket, path) is not None


@pytest.mark.parametrize(
    "change",
    [
        lambda manifest: manifest["method"].pop("custom"),
        lambda manifest: manifest["method"].update(name="FedAvg"),
        lambda manifest: manifest["method"]["custom"].update(file="../method.py"),
        lambda manifest: manifest["method"]["custom"].pop("round"),
        lambda manifest: manifest["participants"][0].pop("site"),
        lambda manifest: manifest["metrics"].update(other=manifest["metrics"]["loss"]),
    ],
)
@pytest.mark.slow
def test_damaged_manifest_is_rejected(bucket, aggregate, path, change):
    fill(bucket)
    aggregate(path)
    edit_manifest(bucket, change)
    with pytest.raises(RoundFailed) as caught:
        difference(bucket, path)
    assert caught.value.reason is Reason.MANIFEST_UNREADABLE


def test_failure_of_the_function_names_its_line(bucket, aggregate, path):
    fill(bucket)
    aggregate(path)
    edit_manifest(bucket, lambda manifest: manifest["metrics"].pop("steps"))
    with pytest.raises(ResourceError, match=r"method\.py raised KeyError at line 3"):
        difference(bucket, path)


@pytest.fixture
def witness(bucket, aggregate, tmp_path, monkeypatch):
    """Run a round of ``./method.py``, and return a file that exists once that runs again."""
    monkeypatch.chdir(tmp_path)
    fill(bucket)
    source = "open('ran', 'w').close()\ndef method(deltas):\n    return deltas[0]\n"
    aggregate(write_method(tmp_path, source))
    (tmp_path / "ran").unlink()
    return tmp_path / "ran"


def test_manifest_alone_never_runs_a_file(bucket, witness):
    with pytest.raises(ResourceError, match=r"method\.py.*--method"):
        difference(bucket, None, argument="--method")
    assert not witness.exists()

    assert difference(bucket, "method.py") is None
    assert witness.exists()


def test_file_with_another_digest_is_never_run(bucket, witness, tmp_path):
    with (tmp_path / "method.py").open("a") as file:
        file.write("# edited\n")
    with pytest.raises(ResourceError, match=document(bucket)["method"]["custom"]["sha256"]):
        difference(bucket, "method.py")
    assert not witness.exists()


@pytest.mark.parametrize(
    ("given", "words"),
    [("absent.py", "cannot read"), ("method.py:other", "'other'"), ("FedAvg", "must be the path")],
)
def test_wrong_argument_is_rejected(bucket, witness, given, words):
    with pytest.raises(ResourceError, match=words):
        difference(bucket, given)
    assert not witness.exists()


def test_built_in_method_takes_no_file(bucket, path):
    fill(bucket, deltas=False)
    finish(bucket, spec())
    with pytest.raises(ResourceError, match="applies only"):
        difference(bucket, path)


@pytest.mark.parametrize(("old", "new", "named"), [("\n", "\r\n", "LF"), ("\r\n", "\n", "CRLF")])
def test_changed_line_ends_are_named(bucket, aggregate, path, old, new, named):
    path.write_text(path.read_text(), newline=old)
    declared = declare(path, {}).function
    fill(bucket)
    aggregate(path)
    path.write_text(path.read_text(), newline=new)

    with pytest.raises(ResourceError, match=f"line ends.* {named}"):
        difference(bucket, path)
    with pytest.raises(MethodUnavailable, match=f"line ends.* {named}"):
        load(declared, path)


def test_sample_is_refused_if_the_function_takes_gram(bucket, aggregate, path):
    fill(bucket)
    aggregate(path)
    with pytest.raises(ResourceError, match="gram"):
        difference(bucket, path, sample=10)

"""A function that takes the weights by position gets the same ones in a trial and under ``join``."""

import uuid
from pathlib import Path

import pytest
import torch
from huggingface_hub import save_torch_state_dict
from safetensors.torch import load, load_file, save_file
from training.live_series import PATIENCE, in_thread

from gradsharding import sdk
from gradsharding._site.joining.loading import load_function
from gradsharding.cli import main
from gradsharding.torch import save_update
from gradsharding.trials import simulate

pytestmark = pytest.mark.server

BY_POSITION = """
def train(weights, site):
    return {name: array + index for index, (name, array) in enumerate(weights.items())}, 1
"""


@pytest.fixture
def bucket(seaweedfs, monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    monkeypatch.setenv("AWS_ENDPOINT_URL", seaweedfs.endpoint)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("by_position.py").write_text(BY_POSITION)
    bucket = seaweedfs.create_bucket(f"order-{uuid.uuid4().hex[:12]}")
    yield bucket
    seaweedfs.remove_bucket(bucket.name)


def federate_from(file, bucket, *options):
    """Run two rounds with ``init`` and ``join``, and return the final model."""
    series = ["--members", "north", "--rounds", "2", *options]
    assert not main(["init", file, f"s3://{bucket.name}/a/", *series])
    sdk.invite("series.yaml", "north", output="north.json")
    runner = in_thread(sdk.run_series, "series.yaml")
    assert not main(["join", "--urls", "north.json", "--function", "by_position.py:train"])
    runner.result(PATIENCE)
    return load(bucket.get("a/2/model.safetensors"))


def try_from(initial, **options):
    """Run two rounds in a trial, and return the final model."""
    train = load_function("by_position.py:train")
    trial = simulate(initial, train=train, sites=1, rounds=2, workers=0, **options)
    return load_file(trial.model)


def after_two_rounds(state):
    return {name: tensor + 2 * index for index, (name, tensor) in enumerate(state.items())}


def zeros(*names):
    return {name: torch.zeros(2) for name in names}


@pytest.mark.parametrize("file", ["initial.safetensors", "initial.pt", "both.pt::ema"])
def test_join_gives_the_result_of_the_trial(bucket, file):
    module = torch.nn.BatchNorm1d(2)
    state = module.state_dict()
    save_update(module, "initial.safetensors", num_examples=1)
    torch.save(state, "initial.pt")
    torch.save({"model": dict(sorted(state.items())), "ema": state}, "both.pt")

    expected = after_two_rounds(state)
    torch.testing.assert_close(try_from(module), expected)
    job = ["--function", "by_position.py:train", "--sites", "1", "--rounds", "2"]
    assert not main(["simulate", file, *job, "--dir", "from-file"])
    torch.testing.assert_close(load_file("from-file/model.safetensors"), expected)
    torch.testing.assert_close(federate_from(file, bucket), expected)


@pytest.mark.parametrize("file", ["initial.safetensors", "shards"])
def test_file_of_a_library_has_one_order_in_a_trial_and_under_join(bucket, file):
    # The library puts I64 before F64, and sorts the names of each shard on their own.
    dtypes = {"z": torch.float32, "b": torch.float64, "m": torch.int64, "a": torch.float32}
    state = {name: torch.zeros(2, dtype=dtype) for name, dtype in dtypes.items()}
    save_file(state, "initial.safetensors")
    Path("shards").mkdir()
    save_torch_state_dict(state, "shards", max_shard_size=24)

    torch.testing.assert_close(federate_from(file, bucket), try_from(file))


def test_sorted_shards_of_equally_wide_dtypes_keep_their_order(bucket):
    state = {"a": torch.zeros(2, dtype=torch.float64), "b": torch.zeros(2, dtype=torch.int64)}
    Path("shards").mkdir()
    save_torch_state_dict(state, "shards", max_shard_size=16)

    torch.testing.assert_close(try_from("shards"), after_two_rounds(state))
    torch.testing.assert_close(federate_from("shards", bucket), after_two_rounds(state))


def test_excluded_tensor_keeps_its_place_among_sorted_names(bucket):
    state = zeros("a", "head", "z")
    save_file(state, "initial.safetensors")
    expected = after_two_rounds(state)
    del expected["head"]

    torch.testing.assert_close(try_from(state, exclude=["head"]), expected)
    final = federate_from("initial.safetensors", bucket, "--exclude", "head")
    torch.testing.assert_close(final, expected)


def test_numbers_that_are_sorted_as_text_keep_that_order(bucket):
    state = zeros("10", "2")
    save_update(state, "initial.safetensors", num_examples=1)

    expected = after_two_rounds(state)
    torch.testing.assert_close(try_from(state), expected)
    torch.testing.assert_close(federate_from("initial.safetensors", bucket), expected)

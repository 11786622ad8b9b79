"""A trial that starts from a file keeps the order in which the user's code reads that file."""

import numpy as np
import pytest
from safetensors.numpy import save_file

from gradsharding._site.joining.weights import in_order
from gradsharding._tools.trials.job import Job
from gradsharding._tools.trials.sites.initial_model import tensor_order
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.client import load

SERIES = SeriesTemplate(bucket="b", prefix="p/", rounds=1, deadline_seconds=1, method="FedAvg")


def order_of(path):
    return tensor_order(Job(model=path, series=SERIES, sets_rounds=False))


def test_archive_keeps_the_order_of_its_arguments(tmp_path):
    np.savez(tmp_path / "initial.npz", gamma=np.ones(2), beta=np.zeros(2))
    assert order_of(tmp_path / "initial.npz") == ("gamma", "beta")


@pytest.mark.parametrize("names", [["b", "a", "c"], [str(index) for index in range(12)]])
@pytest.mark.parametrize("given", ["model.safetensors", "."])
def test_safetensors_model_has_the_order_of_load(tmp_path, names, given):
    path = tmp_path / "model.safetensors"
    save_file({name: np.ones(2) for name in names}, path)
    assert list(order_of(tmp_path / given)) == list(load(path))


def test_added_tensors_follow_and_missing_ones_are_left_out():
    weights = dict.fromkeys(["added", "beta", "gamma"])
    assert list(in_order(weights, ["gamma", "head", "beta"])) == ["gamma", "beta", "added"]

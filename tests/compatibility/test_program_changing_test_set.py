"""A series that overfits keeps its best model when the size of its test set varies."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from compatibility.invited_site import TIMEOUT_SECONDS, create_series, invite_site

from gradsharding import sdk

LOSSES = [90, 10, 30, 50, 60]


def train_and_score(federation, folder, sizes):
    for loss, size in zip(LOSSES, sizes, strict=True):
        pointer = federation.wait(timeout_seconds=TIMEOUT_SECONDS, poll_seconds=0.1)
        federation.download(folder / "model.safetensors")
        federation.submit_evaluation({"loss": loss}, size)
        if not pointer.has_ended:
            federation.upload({"weight": np.full(8, pointer.round, np.float32)}, num_examples=10)


@pytest.mark.parametrize(
    "sizes",
    [[100, 150, 225, 340, 510], [100, 100, 100, 100, 20]],
    ids=["growing", "short final evaluation"],
)
def test_overfitted_model_is_not_the_best(store, tmp_path, sizes):
    series = create_series(
        store, 8, rounds=4, evaluation={}, best={"metric": "loss", "mode": "Min"}
    )
    with invite_site(series, tmp_path) as federation, ThreadPoolExecutor() as pool:
        site = pool.submit(train_and_score, federation, tmp_path, sizes)
        result = sdk.run_series(series)
        site.result()
        assert (result.best.model, result.best.value) == ("1/model.safetensors", 10)
        assert federation.poll().best.key == "1/model.safetensors"

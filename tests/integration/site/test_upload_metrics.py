"""Metrics in every kind of update, against a real S3 server."""

import uuid
from datetime import timedelta

import numpy as np
import pytest
import safetensors.numpy
from support.round_kit import checkpoint, tensors

from gradsharding._coordinator.rounds.collection.collect import Collector, UpdateRules
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.client import UrlAccess, upload
from gradsharding.errors import ModelWarning
from gradsharding.numpy import save_update

LOSS = {"loss": 0.25}


@pytest.fixture
def prefix():
    return f"{uuid.uuid4().hex}/"


def reported(bucket, prefix):
    """Return the weight and metrics that a round reads from the only update."""
    (accepted,) = Collector(bucket, prefix, "NumExamples").collect().accepted
    return accepted.weight, dict(accepted.update.metrics)


def update_of(kind, folder):
    """Return an update without a weight or metrics, and its name in the store."""
    values = tensors(0)
    match kind:
        case "tensors":
            return values, "a.safetensors"
        case "file" | "folder":
            safetensors.numpy.save_file(values, folder / "model.safetensors")
            return folder if kind == "folder" else folder / "model.safetensors", "a.safetensors"
        case "checkpoint":
            for name, body in checkpoint(values, examples=7).items():
                (folder / name).write_bytes(body)
            return folder, "a"
        case "npz":
            np.savez(folder / "a.npz", **values)
            return folder / "a.npz", "a.safetensors"
    np.save(folder / "a.npy", values["layer.bias"])
    return folder / "a.npy", "a.npy"


@pytest.mark.parametrize("kind", ["tensors", "file", "folder", "checkpoint", "npz", "npy"])
def test_round_reads_uploaded_metrics(embedded, prefix, tmp_path, kind):
    bucket, store = embedded
    update, name = update_of(kind, tmp_path)
    upload(update, store, prefix + name, num_examples=7, metrics=LOSS)
    assert reported(bucket, prefix) == (7, LOSS)
    assert upload(update, store, prefix + name, num_examples=7, metrics=LOSS).bytes_sent == 0


@pytest.mark.parametrize("kind", ["file", "checkpoint"])
def test_replace_adds_metrics(embedded, prefix, tmp_path, kind):
    bucket, store = embedded
    update, name = update_of(kind, tmp_path)
    upload(update, store, prefix + name, num_examples=7)
    upload(update, store, prefix + name, num_examples=7, metrics=LOSS, replace=True)
    assert reported(bucket, prefix) == (7, LOSS)


@pytest.mark.parametrize("kind", ["tensors", "file", "folder", "npz"])
def test_url_file_carries_metrics(embedded, prefix, tmp_path, kind):
    bucket, store = embedded
    update, name = update_of(kind, tmp_path)
    request = UrlRequest([(None, store.bucket, prefix)], [])
    access = UrlAccess(Issuer(store, timedelta(hours=1)).issue("a", request), store.bucket)
    upload(update, access, prefix + name, num_examples=7, metrics=LOSS)
    assert reported(bucket, prefix) == (7, LOSS)


@pytest.mark.parametrize(("given", "expected"), [(None, LOSS), ({"f1": 1}, {"f1": 1.0})])
def test_uploaded_metrics_replace_saved_ones(embedded, prefix, tmp_path, given, expected):
    bucket, store = embedded
    path = save_update(tensors(0), tmp_path / "a.safetensors", num_examples=7, metrics=LOSS)
    upload(path, store, prefix + path.name, metrics=given)
    assert reported(bucket, prefix) == (7, expected)


@pytest.mark.parametrize("kind", ["tensors", "file", "checkpoint"])
def test_round_picks_the_ranking_metric_of_an_upload_with_too_many(
    embedded, prefix, tmp_path, kind
):
    bucket, store = embedded
    update, name = update_of(kind, tmp_path)
    scores = {f"dice_{index}": 0.5 for index in range(32)} | {"mean_dice": 0.75}
    with pytest.warns(ModelWarning, match="dice_16"):
        upload(update, store, prefix + name, num_examples=7, metrics=scores)
    rules = UpdateRules(best_metric="mean_dice")
    (accepted,) = Collector(bucket, prefix, "NumExamples", rules).collect().accepted
    metrics = dict(accepted.update.metrics)
    assert (len(metrics), metrics["mean_dice"]) == (16, 0.75)


def test_invalid_metric_does_not_fail_upload(embedded, prefix):
    bucket, store = embedded
    key, metrics = f"{prefix}a.safetensors", LOSS | {"f1": np.nan}
    with pytest.warns(ModelWarning, match="'f1'"):
        done = upload(tensors(0), store, key, num_examples=7, metrics=metrics)
    assert [one.code for one in done.warnings] == ["MetricsLeftOut"]
    assert reported(bucket, prefix) == (7, LOSS)

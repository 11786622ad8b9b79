"""A compressed series on Knative."""

import pytest
from support.compressed_series import CLIENTS, ROUNDS, put_initial_model, train_and_check
from support.e2e.series import Series

from gradsharding.client import Store

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]


def test_clients_rebuild_each_model_from_its_patch(namespace, operator, federation, tmp_path):
    """The model is large enough for a patch of several parts, which different shards write."""
    initial = put_initial_model(federation.bucket, rows=6_000)
    series = Series(
        namespace,
        federation,
        "compressed",
        {"updates_minCount": CLIENTS, "updates_maxCount": CLIENTS, "function_memoryMiB": 256},
        rounds=ROUNDS,
        initialModel={"key": initial},
        compression="Int8",
    )
    store = federation.store
    access = Store(store.endpoint, federation.name, *store.keys, region=store.region)
    try:
        train_and_check(access, federation.bucket, tmp_path, "Int8")
        assert series.until_reason("Finished")["status"] == "True"
        assert len(federation.document("training/2/model.safetensors")["patch"]["parts"]) > 1
    finally:
        namespace.kubectl("delete", "aggseries", "compressed", "--wait=false")

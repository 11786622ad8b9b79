"""Metrics, the best round and retention in the operator, across a crash."""

import json

import pytest
import safetensors.numpy
from support.e2e.federation import tensors
from support.e2e.series import CLIENTS, Series
from support.e2e.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400), pytest.mark.xdist_group("series")]


@pytest.mark.soak  # test_series.py has retention and a crash in separate tests.
def test_operator_keeps_best_and_last_rounds(rough_namespace, operators, federation):
    operator = operators()
    series = Series(
        rough_namespace,
        federation,
        "pruned",
        rounds=4,
        best={"metric": "loss", "mode": "Min"},
        retention={"rounds": 2},
    )
    for number, loss in enumerate([4.0, 1.0, 3.0, 2.0], 1):
        prefix = series.until(number).prefix
        if number == 4:
            operator.kill()
            operators()
        metadata = {"num_examples": "10", "gradsharding.metrics": json.dumps({"loss": loss})}
        body = safetensors.numpy.save(tensors(1, number), metadata)
        for client in range(CLIENTS):
            federation.bucket.put(f"{prefix}{client}.safetensors", body)
    series.until_reason("Finished")

    def keys(suffix):
        return {info.key for info in federation.bucket.list("") if info.key.endswith(suffix)}

    expected = {f"training/{number}/model.safetensors" for number in (1, 3, 4)} | {
        f"training/{number}/updates/{client}.safetensors"
        for number in (3, 4)
        for client in range(CLIENTS)
    }
    wait_for("rounds 1 and 2 are pruned", lambda: keys(".safetensors") == expected)
    assert len(keys(".manifest.json")) == 4
    wait_for("the last metrics", lambda: series.get()["status"].get("metrics") == {"loss": 2})
    best = series.get()["status"]["best"]
    assert best == {"round": 2, "value": 1, "model": "training/1/model.safetensors"}

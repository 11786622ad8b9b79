"""The operator finishes a series that a release began, whatever a new one would refuse."""

import json

import pytest
from compatibility.federations import FINAL_MODEL, MEMBERS, POINTER, as_of_now
from compatibility.frozen import load, releases_with
from compatibility.lambda_rounds import LAST_UPDATE, WOKEN
from compatibility.scenarios import tensor_data
from support.kubernetes_mock import NAMESPACE, SERIES
from support.operator_series import FEDAVG, Training

RECORDING = "federations/late.json"


def test_oldest_recording_lacks_what_a_new_series_needs():
    resource = json.loads(load(releases_with(RECORDING)[0], RECORDING)["resource"])
    assert "mode" not in resource["spec"]["best"]


def restore_second_round(saved, world):
    for key, found in saved["states"]["second-round-open"]["objects"].items():
        body = found["body"]
        if key.startswith(POINTER):
            body = as_of_now(body, saved, world.bucket.origin)
        world.store.write("federation", key, body, found["etag"], found["metadata"])


@pytest.mark.parametrize("release", releases_with(RECORDING))
def test_recorded_series_finishes_with_the_same_model(release, world, eager):
    saved = load(release, RECORDING)
    final = saved["final"]["objects"]
    restore_second_round(saved, world)
    resource = json.loads(saved["resource"])
    assert "onSilentMembers" not in resource["spec"]
    resource["spec"]["template"]["store"] = FEDAVG["store"]
    resource["spec"]["evaluation"]["deadlineSeconds"] = 1  # no site is there to score
    world.cluster.create(SERIES, NAMESPACE, resource)
    world.operator()
    training = Training(world)
    training.until("Collecting", "frozen")

    for member in MEMBERS:
        key = f"updates/2/{member}.safetensors"
        world.bucket.put(key, final[key]["body"])
    training.until("Finished", "frozen")
    assert tensor_data(world.bucket.get(FINAL_MODEL)) == tensor_data(final[FINAL_MODEL]["body"])


@pytest.mark.parametrize(("release", "name"), WOKEN)
def test_lambda_series_finishes_with_or_without_the_defaulted_limit(release, name, world, eager):
    saved = load(release, name)
    final = saved["final"]["objects"]
    restore_second_round(saved, world)
    resource = json.loads(saved["resource"])
    resource["spec"]["template"]["store"] = FEDAVG["store"]
    world.cluster.create(SERIES, NAMESPACE, resource)
    world.operator()
    training = Training(world)
    training.until("Collecting", "frozen")

    world.bucket.put(LAST_UPDATE, final[LAST_UPDATE]["body"])
    training.until("Finished", "frozen")
    assert tensor_data(world.bucket.get(FINAL_MODEL)) == tensor_data(final[FINAL_MODEL]["body"])

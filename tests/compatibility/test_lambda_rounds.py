"""Rounds in slices and series with wakes, as a release left them on Lambda, continue with this tree."""

import json
import sys

import pytest
from compatibility import adapter
from compatibility.federations import FINAL_MODEL, restore_into
from compatibility.frozen import load, releases_with
from compatibility.lambda_function import deployed
from compatibility.lambda_rounds import LAST_UPDATE, SLICED_MODEL, WOKEN
from compatibility.scenarios import tensor_data
from compatibility.superset import restricted

from gradsharding_reducer.task import ReduceTask

SLICED = "lambda/sliced.json"


@pytest.fixture
def on_file(store, cli, tmp_path, monkeypatch):
    """Return a function that runs a command on a resource, for which Lambda is ready."""
    with deployed(sys.executable, store) as function:
        monkeypatch.setenv("AWS_ENDPOINT_URL_LAMBDA", function.url)

        def run(resource, *words):
            file = tmp_path / "resource.yaml"
            file.write_text(resource)
            status, answer = cli([*words, file, "--endpoint", store.endpoint])
            assert status == 0, answer
            return answer

        yield run


def restore_sliced(store, saved, state):
    store.restore(state | {"objects": state["objects"] | saved["updates"]})


def stored_manifest(state, model):
    return json.loads(state["objects"][f"{model}.manifest.json"]["body"])


@pytest.mark.parametrize("release", releases_with(SLICED))
def test_sliced_round_verifies_and_reports_its_slices(release, store, on_file):
    saved = load(release, SLICED)
    restore_sliced(store, saved, saved["final"])
    slices = stored_manifest(saved["final"], SLICED_MODEL)["slices"]

    on_file(saved["resource"], "verify")

    assert on_file(saved["resource"], "report")["slices"] == slices > 1
    outcome = next(
        found["body"]
        for key, found in saved["states"]["decided"]["objects"].items()
        if key.endswith("/outcome.json")
    )
    documents = [(adapter.reserialized("outcome", outcome), outcome)]
    documents += [(ReduceTask.from_json(task).to_json(), task) for task in saved["tasks"]]
    for rewritten, stored in documents:
        assert restricted(json.loads(rewritten), json.loads(stored)) == json.loads(stored)


@pytest.mark.parametrize("point", ["slice-stored", "decided"])
@pytest.mark.parametrize("release", releases_with(SLICED))
def test_sliced_round_resumes_and_leaves_no_slice(release, point, store, on_file):
    saved = load(release, SLICED)
    restore_sliced(store, saved, saved["states"][point])
    assert any("/slices/" in key for key in store.objects)

    on_file(saved["resource"], "run", "--no-wait", "--platform", "lambda")

    assert store.get(SLICED_MODEL) == saved["final"]["objects"][SLICED_MODEL]["body"]
    assert not any("/slices/" in key for key in store.objects)


@pytest.mark.parametrize(("release", "name"), WOKEN)
def test_report_counts_the_stored_wakes(release, name, store, on_file):
    saved = load(release, name)
    store.restore(saved["final"])
    cost = stored_manifest(saved["final"], "out/1/model.safetensors")["cost"]

    report = on_file(saved["resource"], "report", "--round", "1")

    assert cost["wakes"] > 0
    assert restricted(report["cost"], cost) == cost


@pytest.mark.parametrize(
    ("point", "changes"),
    [
        ("second-round-open", {}),
        ("second-round-planned", {}),
        # The store here is not S3, on which an unset field has another value.
        ("second-round-planned", {"maxConcurrency": 128}),
    ],
)
@pytest.mark.parametrize(("release", "name"), WOKEN)
def test_woken_series_continues(release, name, point, changes, store, on_file, tmp_path):
    saved = load(release, name)
    final = saved["final"]["objects"]
    restore_into(store, tmp_path, saved, saved["states"][point])
    store.objects[LAST_UPDATE] = final[LAST_UPDATE]
    series = json.loads(saved["resource"])
    series["spec"]["template"]["function"] |= changes

    on_file(json.dumps(series), "run", "--platform", "lambda")

    assert tensor_data(store.get(FINAL_MODEL)) == tensor_data(final[FINAL_MODEL]["body"])
    first_manifest = "out/1/model.safetensors.manifest.json"
    assert store.get(first_manifest) == final[first_manifest]["body"]
    if point == "second-round-planned":
        plan = stored_manifest(saved["final"], FINAL_MODEL)["plan"]
        assert stored_manifest(store.save(), FINAL_MODEL)["plan"]["sha256"] == plan["sha256"]

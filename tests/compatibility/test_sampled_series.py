"""A release's samples, sit-out notices, summary and claims still count."""

import json
import sys

import pytest
from compatibility import adapter
from compatibility.federations import PATIENCE, POINTER, restore_into, running
from compatibility.frozen import load, releases_with
from compatibility.sampled_series import NAMESPACE, ROUNDS, SAVED_ROUND, UID, take_part
from compatibility.scenarios import tensor_data
from compatibility.superset import restricted

from gradsharding.api.pointer import Pointer

SAMPLED = "federations/sampled.json"

pytestmark = pytest.mark.parametrize("release", releases_with(SAMPLED))


@pytest.fixture
def saved(release, store, tmp_path):
    recording = load(release, SAMPLED)
    restore_into(store, tmp_path, recording, recording["states"]["summarized"])
    return recording


def test_sampled_pointer_opens_without_loss(release):
    body = load(release, SAMPLED)["states"]["summarized"]["objects"][POINTER]["body"]
    rewritten = json.loads(Pointer.from_json(body, POINTER).to_json())
    assert len(rewritten["sample"]) == 2
    assert restricted(rewritten, json.loads(body)) == json.loads(body)


def test_sit_out_notices_are_recognized(release):
    objects = load(release, SAMPLED)["final"]["objects"]
    updates = {key: found["body"] for key, found in objects.items() if key.endswith(".safetensors")}
    notices = {key for key, body in updates.items() if adapter.is_sit_out_notice(body)}
    assert notices
    assert notices == {key for key in updates if key.endswith("/east.safetensors")}


def test_claims_hold_against_another_namespace(saved, store, tmp_path):
    written = []
    store.on_write = written.append

    assert adapter.claim(tmp_path / "series.yaml", "copy", "1") == NAMESPACE
    assert adapter.claim(tmp_path / "series.yaml", NAMESPACE, UID) is None
    assert written == []


def test_summarized_series_continues_to_the_same_models(saved, store, tmp_path):
    with running(sys.executable, "-m", "gradsharding", "run", tmp_path / "series.yaml") as runner:
        take_part(sys.executable, tmp_path / "sites", SAVED_ROUND, ROUNDS)
        assert runner.wait(PATIENCE) == 0

    final = saved["final"]["objects"]
    expected = Pointer.from_json(final[POINTER]["body"], POINTER)
    pointer = Pointer.from_json(store.get(POINTER), POINTER)
    assert pointer.best.key == expected.best.key
    for key in (pointer.model.key, pointer.best.key):
        assert tensor_data(store.get(key)) == tensor_data(final[key]["body"])
    record = f"out/{ROUNDS}/model.safetensors.series.json"
    assert json.loads(store.get(record))["sample"] == json.loads(final[record]["body"])["sample"]

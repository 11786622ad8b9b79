"""A release's restarts, deadlines, early finishes, expiry marks, notices and pins still count."""

import json
import sys

import pytest
from compatibility import adapter
from compatibility.federations import PATIENCE, POINTER, restore_into, running, running_sites
from compatibility.frozen import load, releases_with
from compatibility.scenarios import tensor_data
from compatibility.series_records import MARKS, NOTICE, ROUNDS
from compatibility.superset import restricted

from gradsharding.api.pointer import Pointer

ABSENT = "federations/absent.json"
PINNED = "federations/pinned.json"
STEERED = "federations/steered.json"

pytestmark = pytest.mark.parametrize("release", releases_with(STEERED))


def ending(body):
    pointer = Pointer.from_json(body, POINTER)
    return pointer.state, pointer.round, pointer.restart_round, pointer.model.key


def test_steered_pointers_open_without_loss(release):
    documents = load(release, STEERED)["documents"]
    for body in [found["body"] for found in documents if found["key"] == POINTER]:
        rewritten = json.loads(Pointer.from_json(body, POINTER).to_json())
        assert restricted(rewritten, json.loads(body)) == json.loads(body)


def test_restarted_series_continues_from_the_same_model(release, store, tmp_path):
    saved = load(release, STEERED)
    restore_into(store, tmp_path, saved, saved["states"]["restarted"])
    (record,) = [key for key in store.objects if key.startswith("out/restarts/")]
    written = []
    store.on_write = written.append

    with (
        running(sys.executable, "-m", "gradsharding", "run", tmp_path / "series.yaml") as runner,
        running_sites(sys.executable, tmp_path / "sites", ROUNDS, None) as sites,
    ):
        assert sites.wait(PATIENCE) == 0
        assert runner.wait(PATIENCE) == 0

    assert record not in written
    model = "out/3/model.safetensors"
    assert tensor_data(store.get(model)) == tensor_data(saved["final"]["objects"][model]["body"])
    pointer = Pointer.from_json(store.get(POINTER), POINTER)
    assert (pointer.state, pointer.restart_round) == ("Finished", 3)
    assert pointer.round < ROUNDS  # the exact round depends on when the scores arrive


def test_early_finish_is_not_decided_again(release, store, tmp_path):
    saved = load(release, STEERED)
    restore_into(store, tmp_path, saved, saved["final"])
    (record,) = [key for key in store.objects if key.endswith("/patience.json")]
    finished = ending(store.get(POINTER))
    written = []
    store.on_write = written.append

    with running(sys.executable, "-m", "gradsharding", "run", tmp_path / "series.yaml") as runner:
        assert runner.wait(PATIENCE) == 0

    assert record not in written
    assert ending(store.get(POINTER)) == finished


def test_deadline_opens_without_loss(release, store):
    store.restore(load(release, STEERED)["states"]["restarted"])
    key = max(key for key in store.objects if key.endswith("/deadline.json"))
    stored = json.loads(store.get(key))
    assert adapter.collection_time(store, key) == (stored["started"], stored["outage_seconds"])


def test_expiry_marks_open_without_loss(release, store):
    store.restore(load(release, ABSENT)["states"]["left"])
    stored = json.loads(store.get(MARKS))["members"]["north"]
    assert adapter.expiry_marks(store, POINTER) == {"north": (stored["invited"], stored["since"])}


def test_dropout_notice_counts_only_for_its_round(release, store):
    store.restore(load(release, ABSENT)["states"]["left"])
    pointer = Pointer.from_json(store.get(POINTER), POINTER)
    assert adapter.notice_key(pointer.prefix, "east") == NOTICE
    assert adapter.accepts_notice(pointer.roster, 1, "east", store.get(NOTICE))
    assert not adapter.accepts_notice(pointer.roster, 2, "east", store.get(NOTICE))


def test_pin_is_found_in_either_place(release, store, tmp_path, monkeypatch):
    saved = load(release, PINNED)
    restore_into(store, tmp_path, saved, saved["states"]["second-round-open"])
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    invitation = tmp_path / "sites/east/invitation.json"
    assert adapter.is_pinned(invitation)

    invitation.with_suffix(".json.pin").unlink()
    assert not adapter.is_pinned(invitation)

    (tmp_path / "gradsharding").mkdir()
    for name, body in saved["user_files"].items():
        (tmp_path / "gradsharding" / name).write_bytes(body)
    assert adapter.is_pinned(invitation)

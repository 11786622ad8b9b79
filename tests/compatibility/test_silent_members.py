"""A round that a release left waiting for silent members keeps its count of missed deadlines."""

import json
import sys

import pytest
from compatibility.federations import FINAL_MODEL, PATIENCE, restore_into, running, running_sites
from compatibility.frozen import load, releases_with
from compatibility.scenarios import tensor_data
from compatibility.silent_members import stored_renewals, wait_for_renewals

SILENT = "federations/silent.json"
LIMITED = "federations/limited.json"


@pytest.mark.parametrize("release", releases_with(SILENT))
def test_waiting_round_keeps_its_renewals_and_gives_the_same_model(release, store, tmp_path):
    saved = load(release, SILENT)
    restore_into(store, tmp_path, saved, saved["states"]["renewed"])
    # Another endpoint in the file would change the round's digest, and so start it afresh.
    file = tmp_path / "series.yaml"
    file.write_text(saved["resource"])
    command = [sys.executable, "-m", "gradsharding", "run", file, "--endpoint", store.endpoint]
    frozen_count = stored_renewals(store)
    written_counts = []

    def note_count(key):
        if key.startswith("out/1/") and key.endswith("/deadline.json"):
            written_counts.append(json.loads(store.get(key)).get("renewals", 0))

    store.on_write = note_count

    with running(*command) as runner:
        wait_for_renewals(store, frozen_count + 1)
        with running_sites(sys.executable, tmp_path / "sites", 2, None) as sites:
            assert sites.wait(PATIENCE) == 0
        assert runner.wait(PATIENCE) == 0

    assert min(written_counts) >= frozen_count >= 2
    expected = saved["final"]["objects"][FINAL_MODEL]["body"]
    assert tensor_data(store.get(FINAL_MODEL)) == tensor_data(expected)


@pytest.mark.parametrize("release", releases_with(LIMITED))
def test_round_gets_only_its_remaining_limited_renewal(release, store, cli, tmp_path):
    saved = load(release, LIMITED)
    restore_into(store, tmp_path, saved, saved["states"]["renewed"])
    file = tmp_path / "series.yaml"
    file.write_text(saved["resource"])
    assert stored_renewals(store, "limited_renewals") == 2
    written_counts = set()

    def note_count(key):
        if key.endswith("/deadline.json"):
            written_counts.add(stored_renewals(store, "limited_renewals"))

    store.on_write = note_count

    status, answer = cli(["run", file, "--endpoint", store.endpoint])

    assert (status, answer["reason"]) == (saved["exit"], saved["reason"]), answer
    assert written_counts - {2} == {3}

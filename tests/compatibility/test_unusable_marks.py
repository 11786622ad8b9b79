"""The lists of unusable updates, which a release kept out of its pointer, still reach their sites."""

import sys

import pytest
from compatibility.federations import PATIENCE, POINTER, as_of_now, restore_into, running
from compatibility.frozen import load, releases_with
from compatibility.replay_store import BUCKET
from compatibility.scenarios import tensor_data
from compatibility.unusable_marks import REPLACEMENT, SPOILED

from gradsharding.client import Federation, Store

UNUSABLE = "federations/unusable.json"
MODEL = "out/1/model.safetensors"

pytestmark = pytest.mark.parametrize("release", releases_with(UNUSABLE))


@pytest.fixture
def saved(release, store, tmp_path):
    recording = load(release, UNUSABLE)
    restore_into(store, tmp_path, recording, recording["states"]["retried"])
    return recording


@pytest.mark.usefixtures("saved")
def test_site_with_credentials_reads_the_list(store):
    etag = store.objects[SPOILED]["etag"]
    assert etag.encode() not in store.get(POINTER)

    with Federation(Store.from_environment(store.endpoint, BUCKET), POINTER, client="east") as site:
        assert site.poll().unusable == (etag,)


@pytest.mark.parametrize(("name", "keys"), [("north", [SPOILED]), ("east", [])])
def test_url_file_leads_to_only_the_sites_own_update(name, keys, saved, store, tmp_path):
    file = tmp_path / f"sites/{name}/{name}.json"
    file.write_bytes(as_of_now(file.read_bytes(), saved, store.endpoint))

    with Federation(urls=file, state_dir=tmp_path / "state") as site:
        assert site.poll().unusable == tuple(store.objects[key]["etag"] for key in keys)


def test_retried_round_gives_the_same_model(saved, store, tmp_path):
    file = tmp_path / "series.yaml"
    file.write_text(saved["resource"])
    store.put(SPOILED, REPLACEMENT)

    command = [sys.executable, "-m", "gradsharding", "run", file, "--endpoint", store.endpoint]
    with running(*command) as runner:
        assert runner.wait(PATIENCE) == 0

    assert tensor_data(store.get(MODEL)) == tensor_data(saved["final"]["objects"][MODEL]["body"])

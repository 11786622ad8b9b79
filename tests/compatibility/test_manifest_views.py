"""A release's views still open, and the readers that it listed still get theirs."""

import json
import sys

import pytest
from compatibility import adapter
from compatibility.federations import (
    FINAL_MODEL,
    MEMBERS,
    PATIENCE,
    restore_into,
    running,
    running_sites,
)
from compatibility.frozen import load, releases_with
from compatibility.manifest_views import view_key
from compatibility.scenarios import tensor_data
from compatibility.superset import restricted

VIEWED = "federations/viewed.json"

pytestmark = pytest.mark.parametrize("release", releases_with(VIEWED))


@pytest.mark.parametrize("site", MEMBERS)
def test_view_names_the_model_and_the_sites_own_update(release, site):
    objects = load(release, VIEWED)["final"]["objects"]
    own = f"updates/2/{site}.safetensors"

    etags, update_count = adapter.read_view(objects[view_key(2, site)]["body"])

    assert etags == {key: objects[key]["etag"] for key in (FINAL_MODEL, own)}
    assert update_count == len(MEMBERS)


def test_listed_readers_get_their_views_of_the_same_model(release, store, tmp_path):
    saved = load(release, VIEWED)
    restore_into(store, tmp_path, saved, saved["states"]["second-round-open"])

    with (
        running(sys.executable, "-m", "gradsharding", "run", tmp_path / "series.yaml") as runner,
        running_sites(sys.executable, tmp_path / "sites", 2, None) as sites,
    ):
        assert sites.wait(PATIENCE) == 0
        assert runner.wait(PATIENCE) == 0

    final = saved["final"]["objects"]
    assert tensor_data(store.get(FINAL_MODEL)) == tensor_data(final[FINAL_MODEL]["body"])
    for site in MEMBERS:
        expected = json.loads(final[view_key(2, site)]["body"])
        del expected["parts"], expected["output"]["etag"]  # the header names each run's own plan
        assert restricted(json.loads(store.get(view_key(2, site))), expected) == expected

"""A site in a pod keeps its Secret, its volume and its exit statuses across an upgrade."""

import json
import sys

import pytest
from compatibility import adapter
from compatibility.federations import FINAL_MODEL, PATIENCE, POINTER, restore_into, running
from compatibility.frozen import load, releases_with
from compatibility.scenarios import tensor_data
from compatibility.site_pod import MEMBER, exit_statuses, join
from compatibility.superset import restricted

pytestmark = pytest.mark.parametrize("release", releases_with("site-pod.json"))

WITH_OLDER_HASH = "1c6ed214"
"""Its record no longer matches the update, so the site trains again, to the same model."""


@pytest.fixture
def saved(release):
    return load(release, "site-pod.json")


@pytest.fixture
def folder(saved, store, tmp_path):
    """Restore the recording, and return the folder with the site's invitation and volume."""
    restore_into(store, tmp_path, saved, saved["states"]["uploading"])
    return tmp_path / "sites" / MEMBER


def test_invitation_secret_opens_without_loss(saved):
    secret = json.loads(saved["secret"])
    assert restricted(adapter.rewritten_secret(secret), secret) == secret


def test_invitation_signal_keeps_its_key(saved):
    assert adapter.signal_key(POINTER) in saved["states"]["uploading"]["objects"]


def test_launcher_keeps_its_exit_statuses_and_files(saved, folder):
    assert exit_statuses(sys.executable, folder) == saved["exit_statuses"]
    # A secure site's record of its rounds is beside this link.
    assert (folder / "state/site.key").resolve() == folder / "site.key"


def test_new_pod_uploads_the_update_on_the_volume(release, saved, folder, store, tmp_path):
    if release != WITH_OLDER_HASH:
        (folder / "train.py").write_text("raise SystemExit('the site has trained again')")

    with running(sys.executable, "-m", "gradsharding", "run", tmp_path / "series.yaml") as runner:
        assert join(sys.executable, folder) == 0
        assert runner.wait(PATIENCE) == 0

    assert tensor_data(store.get(FINAL_MODEL)) == tensor_data(saved["model"])

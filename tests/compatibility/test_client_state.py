"""A client continues from the state folder that a release left."""

import sys

import pytest
from compatibility.client_state import SECOND_UPDATE, take_part
from compatibility.frozen import load, releases_with

WITHOUT_CHECKSUM = "7756355"
"""Its copy of the model is downloaded again. Its residual, which nothing could replace, is used."""


def restore_folder(saved, folder):
    for name, body in saved["files"].items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(body)


@pytest.mark.parametrize("release", releases_with("client-state.json"))
@pytest.mark.parametrize("has_folder", [True, False])
def test_stored_model_copy_and_residual_are_used(release, has_folder, store, tmp_path):
    """Without the folder, the whole model is downloaded and the update lacks the residual."""
    saved = load(release, "client-state.json")
    store.restore(saved["store"])
    if has_folder:
        restore_folder(saved, tmp_path)

    downloaded = take_part(sys.executable, store, tmp_path, 2)

    has_usable_copy = has_folder and release != WITHOUT_CHECKSUM
    assert (downloaded == saved["downloaded"]) == has_usable_copy
    assert (store.get(SECOND_UPDATE) == saved["update"]) == has_folder


@pytest.mark.parametrize("release", releases_with("client-state-int1.json"))
def test_int1_site_applies_stored_patch_and_encodes_same_blocks(release, store, tmp_path):
    saved = load(release, "client-state-int1.json")
    store.restore(saved["store"])
    restore_folder(saved, tmp_path)

    downloaded = take_part(sys.executable, store, tmp_path, 2)

    assert downloaded == saved["downloaded"]
    assert downloaded < len(store.get("out/1/model.safetensors"))
    assert store.get(SECOND_UPDATE) == saved["update"]

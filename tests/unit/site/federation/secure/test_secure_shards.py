"""Secure sites whose trainers get the model as shards."""

from dataclasses import replace

import numpy as np
import pytest
from support.secure_sites import BASE, STEPS

from gradsharding._site.federation.assignment import shared_values
from gradsharding.client import load
from gradsharding.errors import StoreRefused


def names(folder):
    return {path.name for path in folder.iterdir()}


def test_sites_with_different_shard_sizes_reach_the_mean(board, tmp_path):
    counts = []
    for name, size in zip(STEPS, [None, 1, "24B", "5GB"], strict=True):
        board.wait(name)
        done = board.sites[name].download(f"{tmp_path / name}/", shard_size=size)
        assert names(tmp_path / name) == {*done.files, "config.json"}
        np.testing.assert_equal(load(done.path), BASE)
        counts.append(len(done.files))
        board.upload(name)
    assert counts == [1, 3, 3, 2]
    told = [shared_values(site.assignment) for site in board.sites.values()]
    assert told == [told[0]] * 4
    board.run()
    for name in STEPS:
        board.uploads[name].result(30)
    assert np.allclose(board.mean(), (0.125 + 3 * 0.25 - 0.5 + 1) / 6, atol=1e-6)


def test_folder_holds_only_what_the_last_download_has_hashed(board, tmp_path):
    folder = tmp_path / "trainer"
    board.wait("a")
    board.sites["a"].download(folder, shard_size=1)
    (folder / "notes.txt").write_text("the user's")

    board.pointer = replace(board.pointer, config=())
    board.announce(round=2)
    board.wait("a")
    board.sites["a"].download(folder)
    assert names(folder) == {"model.safetensors", "notes.txt"}

    done = board.sites["a"].download(folder, shard_size="5GB")
    assert names(folder) == {*done.files, "notes.txt"}


def test_folder_with_its_own_config_is_refused(board, tmp_path):
    (tmp_path / "config.json").write_text('{"own": 1}')
    board.wait("a")
    with pytest.raises(StoreRefused, match=r"its own config\.json"):
        board.sites["a"].download(tmp_path, shard_size=1)

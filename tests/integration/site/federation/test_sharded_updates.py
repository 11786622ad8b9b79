"""A site without credentials uploads a sharded folder in every kind of series."""

import json
from contextlib import closing

import numpy as np
import pytest
import safetensors.numpy
from support.invited_series import InvitedSeries
from support.memory_store import MemoryStore
from support.secure_sites import STEPS, Board
from support.secure_sites import trained as trained_securely
from support.sharded_folders import metadata_in, save_shards
from support.stepped_series import initial_tensors, model_key, noise, update_key

from gradsharding.cli import main
from gradsharding.errors import ModelWarning
from gradsharding.formats.names import INDEX_NAME


@pytest.fixture
def series(tmp_path):
    with MemoryStore() as store, InvitedSeries(store.bucket("federation"), tmp_path) as invited:
        yield invited


def trained():
    return initial_tensors() | {"w": initial_tensors()["w"] + noise(5)}


def as_file(folder):
    safetensors.numpy.save_file(trained(), folder / "bare.safetensors")
    return folder / "bare.safetensors"


def as_folder(folder):
    return save_shards(folder / "trained", trained())


def as_index(folder):
    return as_folder(folder) / INDEX_NAME


def stored_update(series):
    keys = [info.key for info in series.bucket.list("1/updates/")]
    assert keys == [update_key(1)]
    return series.bucket.get(update_key(1))


@pytest.mark.parametrize("save", [as_file, as_folder, as_index])
def test_invited_site_uploads_one_file_in_a_plain_series(series, tmp_path, save):
    series.decompress()
    client = series.client()
    client.wait(timeout_seconds=0)
    reported = []
    sent = client.upload(save(tmp_path), num_examples=7, progress=lambda *n: reported.append(n))
    body = stored_update(series)
    np.testing.assert_equal(safetensors.numpy.load(body), trained())
    assert metadata_in(body)["num_examples"] == "7"
    assert (sent.warnings, reported) == ((), [(len(body), len(body))])


@pytest.mark.parametrize("save", [as_file, as_folder, as_index])
def test_upload_command_takes_an_invitation(series, tmp_path, capsys, save):
    series.decompress()
    options = ["--urls", str(series.file), "--num-examples", "7", "--json"]
    assert main(["upload", str(save(tmp_path)), *options]) == 0
    assert json.loads(capsys.readouterr().out)["key"] == update_key(1)
    np.testing.assert_equal(safetensors.numpy.load(stored_update(series)), trained())


@pytest.mark.parametrize("changes", [{}, {"compression": None, "max_staleness": 1}])
@pytest.mark.parametrize("save", [as_folder, as_index])
def test_round_aggregates_the_delta_of_shards(series, tmp_path, save, changes):
    series.publish(**changes)
    client = series.client()
    series.download(client)
    client.upload(save(tmp_path), num_examples=7)
    stored_update(series)
    [participant] = series.aggregate(others=0)["participants"]
    assert participant["key"] == update_key(1)
    model = safetensors.numpy.load(series.bucket.get(model_key(1)))
    assert np.abs(model["w"] - trained()["w"]).max() < np.abs(noise(5)).max() / 4


def test_tied_weight_that_the_shards_omit_is_named(series, tmp_path):
    """``save_pretrained`` keeps one name of a tied weight, but this series' model has both."""
    series.publish(compression=None, validation=None)
    client = series.client()
    client.wait(timeout_seconds=0)
    kept = {name: values for name, values in trained().items() if name != "b"}
    with pytest.warns(ModelWarning, match="'b'"):
        client.upload(save_shards(tmp_path / "trained", kept, files=2), num_examples=7)


def test_secure_sites_may_shard_differently(tmp_path):
    with MemoryStore() as store, closing(Board(store.bucket("federation"), tmp_path)) as board:
        store.before = board.delay_polls
        updates = {
            "a": save_shards(tmp_path / "a", trained_securely("a"), files=2),
            "b": save_shards(tmp_path / "b", trained_securely("b"), files=1),
            "c": save_shards(tmp_path / "c", trained_securely("c"), files=2) / INDEX_NAME,
            "d": trained_securely("d"),
        }
        checked = []
        for name, update in updates.items():
            board.fetch(name)
            board.upload(name, update, check=lambda header: checked.append(len(header.tensors)))
        board.run()
        for upload in board.uploads.values():
            upload.result(30)
        weights = [board.roster.weight_of(name) for name in STEPS]
        expected = np.average(list(STEPS.values()), weights=weights)
        np.testing.assert_allclose(board.mean(), expected, atol=1e-7, rtol=0)
        assert checked == [2, 2, 2, 2]

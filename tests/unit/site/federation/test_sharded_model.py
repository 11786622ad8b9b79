"""A site of a compressed series whose trainer gets the model as shards."""

import errno
import mmap
import sys

import numpy as np
import pytest
import safetensors.numpy
from support.stepped_series import CONFIG, SHAPE, model_key, update_key

from gradsharding.client import download, load
from gradsharding.errors import StoreRefused


def test_shards_are_made_from_patches_and_the_single_copy(compressed, tmp_path):
    series = compressed()
    folder = tmp_path / "shards"
    with series.client() as client:
        for number, size in enumerate(["1kB", "1kB", "1GB"]):
            client.wait(timeout_seconds=0)
            done = client.download(folder, shard_size=size, tell=series.messages.append)
            body = series.bucket.get(model_key(number))
            assert (done.bytes_received < done.bytes / 7) == (number > 0)
            assert series.state_files()["model.safetensors"].read_bytes() == body
            assert {path.name for path in folder.iterdir()} == {*done.files, CONFIG}
            assert len(done.files) == (3 if size == "1kB" else 2)
            np.testing.assert_equal(load(folder), safetensors.numpy.load(body))
            assert client.assignment.model == folder
            client.upload(folder, num_examples=1)
            assert series.bucket.stat(update_key(number + 1)) is not None
            series.close()
    assert series.messages == []


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux is asked what it can map")
def test_site_that_drops_the_shard_size_is_warned(compressed, tmp_path, monkeypatch, caplog):
    def refuse(*_arguments, **_options):
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    with compressed().client() as client:
        monkeypatch.setattr(mmap, "mmap", refuse)
        client.download(tmp_path / "shards", shard_size="1kB")
        client.download(tmp_path / "shards", shard_size="1kB")
        assert caplog.messages == []
        assert client.download(tmp_path / "shards").bytes_received == 0  # from the state folder
    too_large, stale = caplog.messages
    assert "more than this machine can map" in too_large
    assert "also holds a sharded model" in stale


def test_late_update_of_shards_is_a_delta_against_their_model(compressed, tmp_path):
    series = compressed()
    series.publish(compression=None, max_staleness=1)
    with series.client() as client:
        done = client.download(tmp_path / "shards", shard_size="1kB")
        stored = series.bucket.get(model_key(0))
        assert series.state_files()["model.safetensors"].read_bytes() == stored
        series.close()
        series.publish(compression=None, max_staleness=1)
        client.upload(done.path, num_examples=1)
    delta = safetensors.numpy.load(series.bucket.get(update_key(1)))
    np.testing.assert_equal(delta["w"], np.zeros(SHAPE))


def test_changed_config_is_reported_from_the_config_folder(compressed, tmp_path):
    series = compressed()
    options = {"shard_size": "1kB", "config_folder": tmp_path, "tell": series.messages.append}
    with series.client() as client:
        client.download(tmp_path / "shards", **options)
        series.bucket.put(f"0/{CONFIG}", b"{}")
        client.download(tmp_path / "shards", **options)
    (message,) = series.messages
    assert f"changed: {CONFIG!r}" in message


def test_encoded_update_is_not_cut_into_shards(compressed, tmp_path):
    series = compressed()
    with series.client() as client:
        series.train(client, 0.5)
        with pytest.raises(StoreRefused, match="encoded update") as caught:
            download(client.access, update_key(1), tmp_path / "shards", shard_size="1kB")
    assert caught.value.code == "CannotShard"


def test_invalid_size_is_rejected_before_waiting(compressed, tmp_path):
    series = compressed()
    with series.client() as client, pytest.raises(ValueError, match="'5 GBs'"):
        client.download(tmp_path / "shards", shard_size="5 GBs")
    assert series.reads() == []

"""``download --final`` takes the model from the pointer of a finished series."""

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.slow_site_series import LateSeries
from support.stepped_series import POINTER, model_key

from gradsharding.api.pointer import SeriesState


@pytest.fixture
def series(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with MemoryStore() as store, LateSeries(store.bucket("federation"), tmp_path) as series:
        series.close()
        yield series


@pytest.fixture
def download(series, command):
    def run(*options):
        return command(
            "download", "--urls", str(series.file), "--final", str(series.model), *options
        )

    return run


def test_early_finish_gives_the_newest_model(series, download):
    series.finish()
    assert series.spec.last_round > 2
    assert download()[0] == 0
    assert series.model.read_bytes() == series.bucket.get(model_key(2))


def test_discard_gives_the_remaining_model(series, download):
    series.aggregate()
    series.publish(SeriesState.FINISHED, restart_round=3)
    assert download()[0] == 0
    assert series.model.read_bytes() == series.bucket.get(model_key(1))


def test_discarded_model_is_not_final(series, download):
    series.finish()
    series.publish(SeriesState.FINISHED, restart_round=3)
    status, _, error = download()
    assert status == 4
    assert "discarded" in error


@pytest.mark.parametrize(
    "state", [SeriesState.COLLECTING, SeriesState.AGGREGATING, SeriesState.FAILED]
)
def test_unfinished_series_has_no_final_model(series, download, state):
    series.publish(state)
    status, _, error = download()
    assert status == 4
    assert state.lower() in error.lower()
    assert not series.model.exists()


def test_failed_series_names_the_way_to_its_last_model(series, download, command):
    series.finish()
    series.publish(SeriesState.FAILED)
    error = " ".join(download()[2].split())
    assert f"s3://federation/{model_key(2)}" in error
    assert "omit --final" in error
    assert command("download", "--urls", str(series.file), str(series.model))[0] == 0
    assert series.model.read_bytes() == series.bucket.get(model_key(2))


def test_missing_pointer_is_reported(series, download):
    series.bucket.delete([POINTER])
    status, _, error = download()
    assert status == 4
    assert "pointer" in error


@pytest.mark.parametrize("options", [("--best",), ("--wait", "5")])
def test_conflicting_option_is_rejected(download, options):
    status, _, error = download(*options)
    assert status == 2
    assert options[0] in error


@pytest.mark.parametrize("name", ["best.safetensors", "best", "model.tmp"])
def test_neutral_name_gets_the_safetensors_file(series, download, name):
    series.finish()
    series.model = series.folder / name
    status, _, error = download()
    assert (status, "warning" in error) == (0, False)
    assert series.model.read_bytes() == series.bucket.get(model_key(2))


@pytest.mark.parametrize("name", ["best.ckpt", "best.keras", "best.weights.H5", "best.npy"])
def test_name_of_another_format_is_refused_before_the_download(series, download, name):
    series.finish()
    series.model = series.folder / name
    status, _, error = download()
    assert (status, ".safetensors" in error) == (2, True)
    assert not list(series.folder.glob("*best*"))


def test_npz_gets_a_numpy_archive(series, download):
    series.finish()
    series.model = series.folder / "best.npz"
    assert download()[0] == 0
    with np.load(series.model) as archive:
        expected = safetensors.numpy.load(series.bucket.get(model_key(2)))
        np.testing.assert_equal(dict(archive), expected)
    assert list(series.folder.glob("*best*")) == [series.model]


def test_state_dict_is_refused_without_pytorch_before_the_download(series, download):
    series.finish()
    series.model = series.folder / "best.pt"
    status, _, error = download()
    assert (status, "PyTorch" in error) == (2, True)
    assert not list(series.folder.glob("*best.pt*"))

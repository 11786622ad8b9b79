"""Commands replace only what they could have written, and keep a raw update private."""

import os
import stat

import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.round_kit import tensors, upload
from support.slow_site_series import LateSeries
from support.stepped_series import initial_tensors, model_key

OWN_MODEL = safetensors.numpy.save(initial_tensors(seed=5))


@pytest.fixture
def series(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    with MemoryStore() as store, LateSeries(store.bucket("federation"), tmp_path) as series:
        yield series


@pytest.fixture
def download(series, command):
    return lambda *arguments: command("download", "--urls", str(series.file), *arguments)


@pytest.mark.parametrize("own", [OWN_MODEL, b"notes"], ids=["model", "text"])
def test_download_keeps_the_users_file_unless_it_is_named(series, download, own):
    series.model.write_bytes(own)
    status, _, error = download()
    assert (status, series.model.read_bytes()) == (2, own)
    assert "model.safetensors" in error
    assert download("model.safetensors")[0] == 0
    assert series.model.read_bytes() == series.bucket.get(model_key(0))


def test_download_replaces_its_own_file_in_every_round(series, download):
    for number in range(3):
        assert (download()[0], download()[0]) == (0, 0)
        assert series.model.read_bytes() == series.bucket.get(model_key(number))
        series.close()


def test_download_keeps_a_model_that_was_saved_over_its_own(series, download):
    download()
    series.model.write_bytes(OWN_MODEL + b" ")
    assert (download()[0], series.model.read_bytes()) == (2, OWN_MODEL + b" ")


@pytest.mark.parametrize(("copied", "current"), [(0, 0), (1, 2)])
def test_download_replaces_a_copy_of_the_object_or_of_a_rounds_model(
    series, download, copied, current
):
    for _ in range(current):
        series.close()
    series.model.write_bytes(series.bucket.get(model_key(copied)))
    assert download()[0] == 0
    assert series.model.read_bytes() == series.bucket.get(model_key(current))


@pytest.mark.parametrize("name", ["report", "watch"])
@pytest.mark.parametrize("text", ["kind: AggregationSeries\n", "<!doctype html>\n<p>My page"])
def test_page_does_not_replace_another_file(command, tmp_path, name, text):
    file = tmp_path / "other"
    file.write_text(text)
    status, _, error = command(name, "--html", str(file), "never-read.yaml")
    assert (status, file.read_text()) == (2, text)
    assert "--html" in error


def test_page_replaces_an_empty_file_and_an_earlier_report(bucket, command, round_file, tmp_path):
    for number in range(3):
        upload(bucket, f"{number}.safetensors", tensors(number), 1)
    command("run", round_file(), "--no-wait")
    file = tmp_path / "report"
    file.touch()
    for _ in range(2):
        assert command("report", round_file(), "--html", str(file))[0] == 0
    assert "Succeeded" in file.read_text()


def test_join_creates_its_folder_for_the_owner_only(series, command, tmp_path):
    series.finish()
    mask = os.umask(0o022)
    try:
        status = command("join", "--urls", str(series.file), "--exec", "unused")[0]
    finally:
        os.umask(mask)
    assert (status, stat.S_IMODE((tmp_path / "a").stat().st_mode)) == (0, 0o700)

"""``download --urls --wait`` waits for a series that has not started."""

import json

import pytest
from support.invited_series import InvitedSeries
from support.memory_store import MemoryStore
from support.stepped_series import POINTER, model_key


@pytest.fixture(params=["invitation", "URL file"])
def series(request, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with MemoryStore() as store, InvitedSeries(store.bucket("federation"), tmp_path) as series:
        if request.param == "URL file":
            series.file.write_text(json.dumps(series.urls().to_document()))
        series.bucket.delete([POINTER])
        yield series


def download(series, command, seconds):
    return command("download", "--urls", str(series.file), str(series.model), "--wait", seconds)


def test_initial_model_is_downloaded_once_the_series_starts(series, command):
    reads = []

    def start_at_second_read(operation, key):
        if (operation, key) == ("http GET", POINTER):
            reads.append(key)
            if len(reads) == 2:
                series.publish()

    series.bucket.store.before = start_at_second_read
    status, _, error = download(series, command, "60")
    assert status == 0, error
    assert series.model.read_bytes() == series.bucket.get(model_key(0))


def test_wait_ends_if_the_series_does_not_start(series, command):
    status, _, error = download(series, command, "0.1")
    assert (status, "has not started" in error) == (4, True), error

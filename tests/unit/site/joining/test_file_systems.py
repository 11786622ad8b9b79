"""``join`` trains once and delivers that update, whatever its file system does."""

import errno
import io
import os
import shlex
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.invited_series import InvitedSeries
from support.memory_store import MemoryStore
from support.stepped_series import POINTER, initial_tensors, update_key

from gradsharding._site.joining.local_folder import LocalFolder
from gradsharding.api.pointer import SeriesState, Validation
from gradsharding.cli import main

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the trainer is a shell script")

TRAINER = """cd "$0"
cp trained "${1:-$GRADSHARDING_UPDATE}"
echo '{"loss": 0.25}' > "${2:-$GRADSHARDING_METRICS}"
echo >> runs
"""
TRAINED = initial_tensors(1)


class Site:
    """The member of a plain series, which ends once it has this site's update."""

    def __init__(self, series):
        self._series = series
        self._runs = series.folder / "runs"
        self.folder = series.folder / "site"
        safetensors.numpy.save_file(TRAINED, series.folder / "trained")

    def has_trained(self):
        return self._runs.exists()

    def join(self, *options, outputs=(), **changes):
        series = self._series
        store = series.bucket.store

        def end_after_upload(operation, key):
            if (operation, key) == ("http GET", POINTER) and series.bucket.stat(update_key(1)):
                store.before = lambda *_: None
                series.publish(SeriesState.FAILED, compression=None)

        series.publish(compression=None, **changes)
        store.before = end_after_upload
        trainer = shlex.join(["sh", "-ec", TRAINER, str(series.folder), *outputs])
        options += ("--dir", str(self.folder), "--poll", "0.02", "--num-examples", "7")
        return main(["join", "--urls", str(series.file), "--exec", trainer, *options])

    def assert_delivered(self):
        body = self._series.bucket.get(update_key(1))
        assert body is not None
        np.testing.assert_equal(safetensors.numpy.load(body)["w"], TRAINED["w"])
        assert b"0.25" in body
        assert self._runs.read_text() == "\n"


@pytest.fixture
def site(tmp_path):
    with MemoryStore() as store, InvitedSeries(store.bucket("federation"), tmp_path) as series:
        yield Site(series)


def system_error(code):
    return OSError(code, os.strerror(code))


def fail_opening(monkeypatch, code, should_fail):
    real = io.open

    def open_(file, mode="r", *arguments, **options):
        if not isinstance(file, int) and should_fail(Path(file), mode):
            raise system_error(code)
        return real(file, mode, *arguments, **options)

    monkeypatch.setattr(io, "open", open_)


class CachingMount:
    """Remembers for 30 seconds of sleep that a trainer's file was absent. Listings are current."""

    def __init__(self, monkeypatch):
        self.slept = 0
        self._absent_until = {}
        self._real_sleep = time.sleep
        self._real_replace = os.replace
        monkeypatch.setattr(os, "stat", self._cached(os.stat))
        monkeypatch.setattr(os, "lstat", self._cached(os.lstat))
        monkeypatch.setattr(os, "replace", self._replace)
        monkeypatch.setattr(time, "sleep", self._sleep)

    def _cached(self, look_up):
        def cached(path, **options):
            if self.slept < self._absent_until.get(str(path), 0):
                raise system_error(errno.ENOENT)
            try:
                return look_up(path, **options)
            except FileNotFoundError:
                if "/site/update." in str(path):
                    self._absent_until[str(path)] = self.slept + 30
                raise

        return cached

    def _replace(self, source, target):
        self._real_replace(source, target)
        self._absent_until.pop(str(target), None)

    def _sleep(self, seconds):
        if seconds < 1:  # a poll of the store or the trainer
            self._real_sleep(seconds)
        else:
            self.slept += seconds


def test_mount_that_caches_absent_names_causes_no_delay(site, monkeypatch):
    mount = CachingMount(monkeypatch)
    site.join()
    site.assert_delivered()
    assert mount.slept == 0


@pytest.mark.parametrize("update", ["site/update.safetensors", ""])
def test_fixed_names_are_awaited_on_a_mount_that_caches_them(site, monkeypatch, update):
    CachingMount(monkeypatch)
    site.join(outputs=[update, "site/update.metrics.json"])
    site.assert_delivered()


def test_join_warns_and_runs_without_locks(site, monkeypatch, capsys):
    def flock(*_):
        raise system_error(errno.ENOSYS)

    monkeypatch.setattr("fcntl.flock", flock)
    site.join()
    site.assert_delivered()
    assert capsys.readouterr().err.count(f"{site.folder} has no locks") == 1


@pytest.mark.parametrize(
    ("pattern", "occurrence"),
    [
        (".gradsharding-lock", 1),
        ("model.safetensors.partial", 1),
        (".gradsharding-settings.*", 1),
        ("update.run-*", 1),
        ("update.metrics.json", 1),
        ("update.safetensors", 1),
        ("update.safetensors", 5),
    ],
)
def test_stale_handle_is_retried(site, monkeypatch, pattern, occurrence):
    opened = []

    def is_stale(path, _mode):
        if not path.match(pattern):
            return False
        opened.append(path)
        return len(opened) == occurrence

    fail_opening(monkeypatch, errno.ESTALE, is_stale)
    site.join()
    site.assert_delivered()
    assert len(opened) > occurrence


@pytest.mark.parametrize("code", [errno.ESTALE, errno.ENOTCONN, errno.ESHUTDOWN])
def test_lasting_error_names_the_path_and_the_cause(site, monkeypatch, capsys, code):
    monkeypatch.setattr(time, "sleep", lambda _: None)
    fail_opening(monkeypatch, code, lambda path, _: path.match("model.safetensors.partial"))
    assert site.join() == 3
    assert f"error: {os.strerror(code)}: {site.folder}/model" in capsys.readouterr().err


def test_disk_that_fills_after_training_costs_neither_update_nor_local_values(
    site, monkeypatch, capsys
):
    def needs_space(_path, mode):
        return "r" not in mode and site.has_trained()

    rules = Validation(exclude=("b",))
    safetensors.numpy.save_file(TRAINED | {"b": np.zeros(4, "f4")}, site.folder.parent / "trained")
    with monkeypatch.context() as full:
        fail_opening(full, errno.ENOSPC, needs_space)
        assert site.join("--keep-local", validation=rules) == 3
    assert "No space left" in capsys.readouterr().err
    site.join("--keep-local", validation=rules)
    site.assert_delivered()
    kept = safetensors.numpy.load_file(LocalFolder(site.folder).path / "tensors.safetensors")
    assert kept["b"].tolist() == [0] * 4

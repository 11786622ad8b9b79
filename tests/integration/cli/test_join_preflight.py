"""What a site needs, compared with real rounds whose trainer is a process."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.memory_store import MemoryStore
from support.secure_sites import Board
from support.sized_series import DTYPES, ELEMENTS, PLAIN, SizedSeries, tensors_of
from support.stepped_series import model_key, update_key
from support.sweeps import crossed

from gradsharding._shared.secure.phases import Phase
from gradsharding._site.joining.command.trainer import CommandTrainer
from gradsharding._site.joining.loop import JoinLoop
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.workspace import STATE, Workspace
from gradsharding._site.needs import SeriesKind, site_needs
from gradsharding.api.pointer import SeriesState
from gradsharding.cli.commands.client.site_display import SiteDisplay
from gradsharding.client import Federation

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the trainer is a shell command")

COPY = ["sh", "-c", 'cp "$GRADSHARDING_MODEL" "$GRADSHARDING_UPDATE"']
OPTIONS = JoinOptions(CommandTrainer("copy", COPY), num_examples=1, poll_seconds=0.02)
LATE = {"compression": None, "max_staleness": 1}
KINDS = {
    "plain": (PLAIN, SeriesKind()),
    "late": (LATE, SeriesKind(is_late=True)),
    "compressed": ({}, SeriesKind(compression="Int4")),
    "one bit": ({"compression": "Int1"}, SeriesKind(compression="Int1")),
}


def layout_of(dtype):
    return [("w", dtype, (ELEMENTS,))]


@pytest.fixture
def start(tmp_path):
    with MemoryStore() as store:
        yield lambda dtype, changes: SizedSeries(
            store.bucket("federation"), tmp_path, dtype, changes
        )


def watch_peaks(monkeypatch, folder):
    """Measure a working directory before each rename and deletion, when it is at its fullest."""
    peaks = SimpleNamespace(disk=0, working_directory=0, state_folder=0)

    def measure():
        sizes = {}
        for parent, _, names in os.walk(folder):
            # The compression checks keep a sample of fixed size, which only a tiny model shows.
            for name in set(names) - {"steps.record"}:
                try:
                    found = os.lstat(f"{parent}/{name}")
                except FileNotFoundError:
                    continue
                sizes[found.st_ino] = (STATE in parent, found.st_size)
        disk = sum(size for _, size in sizes.values())
        state = sum(size for is_state, size in sizes.values() if is_state)
        peaks.disk = max(peaks.disk, disk)
        peaks.state_folder = max(peaks.state_folder, state)
        peaks.working_directory = max(peaks.working_directory, disk - state)

    def measuring(function):
        def call(*arguments, **options):
            measure()
            return function(*arguments, **options)

        return call

    for name in ("replace", "unlink"):
        monkeypatch.setattr(os, name, measuring(getattr(os, name)))
    return peaks


def assert_predicts(needs, **measured):
    """Headers and records make up the difference."""
    for name, size in measured.items():
        assert getattr(needs, name) == pytest.approx(size, abs=20_000), name


@crossed(name=KINDS, dtype=DTYPES)
def test_needs_match_real_rounds(start, monkeypatch, name, dtype):
    changes, kind = KINDS[name]
    series = start(dtype, changes)
    calls = []
    steps = {}

    class Site(Federation):
        def wait(self, **options):
            if series.bucket.stat(update_key(series.round)) is not None:
                if name == "plain":  # the stepped series aggregates only deltas
                    series.bucket.put(model_key(series.round), series.bucket.get(model_key(0)))
                    series.advance()
                else:
                    series.close(others=0)
            if series.round == 4:
                series.publish(SeriesState.FINISHED)
            return super().wait(**options)

        def download(self, path, **options):
            calls.append(options["parallel"])
            self.downloaded = super().download(path, **options)
            return self.downloaded

        def upload(self, update, **options):
            calls.append(options["parallel"])
            return super().upload(update, **options)

    def record(step, done, total):
        steps[step] = (done, total)

    peaks = watch_peaks(monkeypatch, series.directory)
    with Site(urls=series.urls(), state_dir=series.directory / STATE, step_progress=record) as site:
        loop = JoinLoop(
            site, Workspace(series.directory, "s"), replace(OPTIONS, parallel=2), SiteDisplay()
        )
        assert loop.run() is SeriesState.FINISHED
    upload = series.bucket.stat(update_key(3)).size
    needs = site_needs(series.model_bytes, layout_of(dtype), kind)
    assert_predicts(needs, **vars(peaks), upload=upload, download=site.downloaded.bytes_received)
    assert calls == [2] * 7
    expected = {}
    if name != "plain":
        expected["encoding"] = (upload, upload)
    if kind.compression is not None:
        expected["patching"] = (site.downloaded.bytes, site.downloaded.bytes)
    assert steps == expected


@pytest.mark.parametrize(("dtype", "rounds"), [("F16", 2), ("F32", 2), ("F32", 1)])
def test_needs_match_real_secure_rounds(tmp_path, monkeypatch, dtype, rounds):
    directory = tmp_path / "site"
    peaks = watch_peaks(monkeypatch, directory)
    steps = {}

    def record(step, done, total):
        steps[step] = (done, total)

    with (
        MemoryStore() as store,
        ThreadPoolExecutor(1) as pool,
        closing(Board(store.bucket("federation"), tmp_path)) as board,
    ):
        store.before = board.delay_polls
        board.model = board.put_model("large", tensors_of(dtype))
        board.start(1)
        site = board.site("a", state_dir=directory / STATE, step_progress=record)
        loop = JoinLoop(
            site, Workspace(directory, "s"), replace(OPTIONS, is_secure=True), SiteDisplay()
        )
        status = pool.submit(loop.run)
        try:
            for number in range(1, rounds + 1):
                if number > 1:
                    board.start(number)
                board.join("bc", update=tensors_of(dtype))
                board.run("abc")
                for upload in board.uploads.values():
                    upload.result(30)
        finally:
            board.announce(state=SeriesState.FINISHED)
        assert status.result(30) is SeriesState.FINISHED
        upload = len(board.stored(Phase.UPDATE, "a"))
    kind = SeriesKind(is_secure=True)
    needs = site_needs(board.model.bytes, layout_of(dtype), kind, rounds=rounds)
    assert_predicts(needs, **vars(peaks), upload=upload, download=board.model.bytes)
    assert steps == {"masking": (upload, upload)}

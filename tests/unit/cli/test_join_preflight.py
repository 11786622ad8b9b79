"""What a site needs, compared with real rounds, and what ``join`` rejects before it downloads."""

import json
import os
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.secure_sites import Board
from support.series_kit import series as series_resource
from support.stepped_series import POINTER, SteppedSeries, model_key, update_key
from support.sweeps import crossed

from gradsharding.api.pointer import Pointer, SeriesState, Validation
from gradsharding.cli.joining.disk_space import find_shortage, occupied_bytes
from gradsharding.cli.joining.loop import JoinLoop, JoinOptions
from gradsharding.cli.joining.preflight import Preflight
from gradsharding.cli.joining.workspace import STATE, Workspace
from gradsharding.client import Federation
from gradsharding.errors import UpdateError
from gradsharding.formats.selection import TensorPatterns
from gradsharding.planning.estimates.site_needs import SeriesKind, SiteNeeds, site_needs
from gradsharding.secure.phases import Phase

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the trainer is a shell command")

ELEMENTS = 1 << 18
COPY = ["sh", "-c", 'cp "$GRADSHARDING_MODEL" "$GRADSHARDING_UPDATE"']
OPTIONS = JoinOptions("copy", COPY, None, True, 0, False, 0.02)
DTYPES = {"F16": np.float16, "F32": np.float32}
PLAIN = {"compression": None}
LATE = {"compression": None, "max_staleness": 1}
KINDS = {
    "plain": (PLAIN, SeriesKind()),
    "late": (LATE, SeriesKind(is_late=True)),
    "compressed": ({}, SeriesKind(compression="Int4")),
}


def tensors_of(dtype):
    return {"w": np.ones(ELEMENTS, DTYPES[dtype])}


def layout_of(dtype):
    return [("w", dtype, (ELEMENTS,))]


class Series(SteppedSeries):
    """A series of a larger model, whose pointer has ``changes``."""

    def __init__(self, bucket, folder, dtype, changes):
        self.changes = changes
        super().__init__(bucket, folder)
        body = safetensors.numpy.save(tensors_of(dtype), {"num_examples": "1"})
        bucket.put(model_key(0), body)
        self.model_bytes = len(body)
        self.directory = folder / "site"
        self.publish()

    def publish(self, state=SeriesState.COLLECTING, **changes):
        super().publish(state, **self.changes | changes)

    def join(self, command, *options):
        """Run a ``join`` whose trainer fails. Returns its status, stderr and whether it downloaded."""
        file = self.folder / "a.json"
        file.write_text(json.dumps(self.urls().to_document()))
        arguments = ("--urls", str(file), "--dir", str(self.directory), "--exec", "false")
        status, _, err = command("join", *arguments, *options)
        return status, err, "the trainer exited" in err


@pytest.fixture
def start(tmp_path):
    with MemoryStore() as store:
        yield lambda dtype, changes: Series(store.bucket("federation"), tmp_path, dtype, changes)


@pytest.fixture
def set_free(monkeypatch):
    def set_free(free, total=1 << 40):
        usage = SimpleNamespace(free=int(free), total=total)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)

    return set_free


def watch_peaks(monkeypatch, folder):
    """Measure a working directory before each rename and deletion, when it is at its fullest."""
    peaks = SimpleNamespace(disk=0, working_directory=0, state_folder=0)

    def measure():
        sizes = {}
        for parent, _, names in os.walk(folder):
            for name in names:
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
        loop = JoinLoop(site, Workspace(series.directory, "s"), replace(OPTIONS, parallel=2))
        assert loop.run() == 0
    upload = series.bucket.stat(update_key(3)).size
    needs = site_needs(series.model_bytes, layout_of(dtype), kind)
    assert_predicts(needs, **vars(peaks), upload=upload, download=site.downloaded.bytes_received)
    assert calls == [2] * 7
    expected = {}
    if name != "plain":
        expected["encoding"] = (upload, upload)
    if name == "compressed":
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
        loop = JoinLoop(site, Workspace(directory, "s"), replace(OPTIONS, is_secure=True))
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
        assert status.result(30) == 0
        upload = len(board.stored(Phase.UPDATE, "a"))
    kind = SeriesKind(is_secure=True)
    needs = site_needs(board.model.bytes, layout_of(dtype), kind, rounds=rounds)
    assert_predicts(needs, **vars(peaks), upload=upload, download=board.model.bytes)
    assert steps == {"masking": (upload, upload)}


def test_needs_count_only_selected_tensors_and_widen_those_that_are_not_encoded():
    tensors = [
        ("frozen", "BF16", (1 << 20,)),
        ("head.weight", "BF16", (16, 256)),
        ("head.bias", "BF16", (16,)),
        ("head.running_var", "F32", (4096,)),
        ("head.steps", "I64", (1,)),
    ]

    def upload(**settings):
        kind = SeriesKind(selection=TensorPatterns(["head.*"]), **settings)
        return site_needs(3 << 20, tensors, kind).upload

    assert upload() == 4096 * 2 + 16 * 2 + 4096 * 4 + 8
    assert upload(is_late=True) == 4096 * 4 + 16 * 4 + 4096 * 4 + 8
    assert upload(compression="Int8") == 16 * 260 + 16 * 4 + 4096 * 4 + 8
    assert upload(is_secure=True) == 4096 * 4 + 16 * 4 + 4096 * 8 + 8


def test_join_stops_before_the_download_if_the_disk_is_too_small(start, command, set_free):
    series = start("F16", {})
    set_free(3_000_000)
    status, err, has_trained = series.join(command)
    assert (status, has_trained) == (3, False)
    assert f"needs 3.8 MB in {series.directory}, but only 3.0 MB is free" in err
    assert not list(series.directory.rglob("*.safetensors*"))
    assert series.join(command, "--skip-size-checks")[2]


def test_restarted_join_counts_its_files_and_their_links_once(start, command, set_free):
    series = start("F16", PLAIN)
    assert series.join(command)[2]
    set_free(2 * series.model_bytes)
    assert series.join(command)[2]
    set_free(1.5 * series.model_bytes)
    _, err, has_trained = series.join(command)
    assert not has_trained
    assert "already take 524." in err


def test_restarted_join_counts_the_checkpoint_that_its_trainer_overwrites(start, command, set_free):
    series = start("F16", PLAIN)
    assert series.join(command)[2]
    (series.directory / "update.pt").write_bytes(bytes(series.model_bytes))
    set_free(series.model_bytes)
    assert series.join(command)[2]


@pytest.mark.parametrize(("has_base", "fits"), [(False, True), (True, False)])
def test_next_model_lacks_unselected_tensors_without_a_base(
    start, command, set_free, has_base, fits
):
    series = start("F16", PLAIN | {"validation": Validation(has_base, include=("head",))})
    tensors = tensors_of("F16") | {"head": np.ones(4, np.float16)}
    series.bucket.put(model_key(0), safetensors.numpy.save(tensors))
    series.publish()
    set_free(1.2 * series.model_bytes)
    assert series.join(command)[2] == fits


def test_plan_shows_the_smaller_models_of_a_series_without_a_base(bucket, command, tmp_path):
    resource = series_resource(template={"aggregation": {"method": "FedAvg"}})
    template = resource["spec"]["template"]
    template["updates"]["tensors"] = {"include": ["head"]}
    del template["output"]["statePrefix"]
    file = tmp_path / "series.yaml"
    file.write_text(json.dumps(resource))
    body = safetensors.numpy.save(tensors_of("F16") | {"head": np.ones(4, np.float16)})
    bucket.put("digits/0.safetensors", body)
    site = json.loads(command("plan", str(file), "--json")[1])["site"]
    assert (site["disk"], site["upload"], site["download"]) == (len(body) + 16, 8, 8)


def test_join_does_not_count_the_model_of_another_series(start, command, set_free):
    series = start("F16", PLAIN)
    assert series.join(command)[2]
    (series.directory / "model/.gradsharding").write_text('{"series": "another"}')
    set_free(2 * series.model_bytes)
    assert not series.join(command)[2]


@pytest.mark.parametrize(
    ("dtype", "changes", "models"), [("F32", PLAIN, 2.5), ("F16", PLAIN | {"content": "Deltas"}, 2)]
)
def test_join_only_warns_if_a_smaller_update_would_fit(
    start, command, set_free, dtype, changes, models
):
    series = start(dtype, changes)
    set_free(models * series.model_bytes)
    _, err, has_trained = series.join(command)
    assert has_trained
    assert "warning: unless the trainer's update is smaller" in err


def test_finished_series_needs_space_only_for_its_model(start, command, set_free):
    series = start("F16", {})
    series.publish(SeriesState.FINISHED)
    set_free(series.model_bytes / 2)
    assert series.join(command)[0] == 3
    set_free(series.model_bytes)
    assert series.join(command)[0] == 0


def test_file_system_without_a_size_is_not_checked(start, command, set_free):
    set_free(0, total=0)
    assert start("F16", PLAIN).join(command)[2]


def test_interrupted_download_counts_with_its_pieces(tmp_path):
    with (tmp_path / "model.safetensors.partial").open("wb") as file:
        file.truncate(1 << 30)
    assert occupied_bytes([tmp_path]) < 1 << 20


def test_state_folder_on_another_disk_is_checked_there(tmp_path, monkeypatch):
    workspace = Workspace(tmp_path, "s")
    if os.stat("/dev").st_dev == tmp_path.stat().st_dev:  # noqa: PTH116
        pytest.skip("there is no second file system")
    link = tmp_path / STATE
    link.symlink_to("/dev")  # nothing is written there
    free = {tmp_path: 3 << 20, link: 4 << 20}
    monkeypatch.setattr(shutil, "disk_usage", lambda at: SimpleNamespace(free=free[at], total=1))
    needs = SiteNeeds(6 << 20, 3 << 20, 4 << 20, 0, 0)
    assert find_shortage(needs, workspace, link / "series") is None
    free[link] = 3 << 20
    assert find_shortage(needs, workspace, link / "series") == (link, 4 << 20, 0, 3 << 20)


@pytest.mark.parametrize(
    ("changes", "options", "named"),
    [
        ({"validation": Validation(max_num_examples=9)}, ["--num-examples", "10"], "Examples (9)"),
        ({"validation": Validation(include=("other",))}, [], "matches no tensor"),
        ({"model": None}, [], "single-file model"),
        ({}, ["--state-dict", "ema", "--num-examples", "1"], "PyTorch is not installed"),
    ],
)
def test_join_rejects_a_hopeless_upload_before_the_download(
    start, command, monkeypatch, changes, options, named
):
    monkeypatch.setitem(sys.modules, "torch", None)
    series = start("F16", changes)
    status, err, has_trained = series.join(command, *options)
    assert (status, named in err, has_trained) == (2, True, False), err
    assert not list(series.directory.rglob("*.safetensors*"))


def test_checkpoint_needs_its_number_of_examples_before_training(start, command, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(__version__="2.6.0"))
    series = start("F16", PLAIN)
    status, err, _ = series.join(command, "--state-dict", "ema")
    assert (status, "num_examples is required" in err) == (2, True)
    assert series.join(command, "--state-dict", "ema", "--uniform")[2]


def test_unusable_state_folder_fails_before_training(start, command):
    series = start("F16", {})
    series.directory.mkdir()
    (series.directory / STATE).touch()
    status, err, has_trained = series.join(command)
    assert (status, "state folder" in err, has_trained) == (3, True, False), err


def test_update_that_exceeds_the_urls_is_rejected_before_the_download(start, set_free):
    series = start("F16", PLAIN)
    set_free(1 << 50)
    pointer = Pointer.from_json(series.bucket.get(POINTER), POINTER)
    options = {"num_examples": None, "weighted": True, "state_dict": None, "checks_sizes": True}

    def check(size):
        model = replace(pointer.model, key="0/model.safetensors.index.json", bytes=size)
        with series.client() as site:
            preflight = Preflight(site, Workspace(series.directory, "s"), "a", **options)
            preflight.check_model(replace(pointer, model=model))

    check(10 << 30)  # with 16-bit floats, its update would fit a single PUT
    with pytest.raises(UpdateError, match="at most 5,368,709,120"):
        check(11 << 30)


def test_plan_shows_the_needs_of_a_site_before_and_after_the_first_update(
    bucket, command, tmp_path
):
    file = tmp_path / "series.yaml"
    file.write_text(json.dumps(series_resource(compression="Int8")))
    body = safetensors.numpy.save(tensors_of("F16"))
    bucket.put("digits/0.safetensors", body)
    update = ELEMENTS // 256 * 260
    state = 2 * len(body) + 4 * ELEMENTS + update
    working = 2 * len(body) + 2 * ELEMENTS
    expected = {
        "disk": working + state,
        "working_directory": working,
        "state_folder": len(body) + 8 * ELEMENTS + update,
        "upload": update,
        "download": update,
    }
    marks = {"num_examples": "1", "gradsharding.content": "Deltas"}
    for succeeded in (False, True):
        status, out, _ = command("plan", str(file), "--json")
        document = json.loads(out)
        assert (status == 0, document["succeeded"]) == (succeeded, succeeded)
        assert document["site"] == expected
        out = command("plan", str(file))[1]
        assert f"${document['waiting_hour']['usd']:.4f} an hour" in out
        assert "3.9 MB at the peak" in out
        assert "266.2 kB up, 266.2 kB down per round" in out
        delta = safetensors.numpy.save(tensors_of("F16"), marks)
        bucket.put("digits/1/updates/a.safetensors", delta)

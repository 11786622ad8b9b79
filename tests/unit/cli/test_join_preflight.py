"""What a site needs, and what ``join`` rejects before it downloads."""

import errno
import json
import os
import shutil
import sys
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.numpy
from support.large_model import enlarge
from support.memory_store import MemoryStore
from support.series_kit import series as series_resource
from support.sized_series import ELEMENTS, PLAIN, SizedSeries, tensors_of
from support.stepped_series import POINTER, model_key

from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES
from gradsharding._shared.documents.site_failure import FAILURE_VARIABLE
from gradsharding._site.federation.state_folder import StateFolder
from gradsharding._site.joining.disk_space import Shortage, find_shortage, occupied_bytes
from gradsharding._site.joining.preflight import Preflight
from gradsharding._site.joining.workspace import STATE, Workspace
from gradsharding._site.needs import SeriesKind, SiteNeeds, site_needs
from gradsharding.api.pointer import Pointer, SeriesState, Validation
from gradsharding.errors import UpdateError
from gradsharding.formats.selection import TensorPatterns

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs sparse files and /dev")


@pytest.fixture
def start(tmp_path):
    with MemoryStore() as store:
        yield lambda dtype, changes: SizedSeries(
            store.bucket("federation"), tmp_path, dtype, changes
        )


@pytest.fixture
def set_free(monkeypatch):
    def set_free(free, total=1 << 40):
        usage = SimpleNamespace(free=int(free), total=total)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)

    return set_free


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


@pytest.mark.parametrize(
    ("compression", "settings", "saving"),
    [("Int4", {}, 1.39), ("Int1", {}, 2.99), ("Int1", {"retention": {"rounds": 3}}, 1.34)],
)
def test_plan_counts_the_patches_that_sampled_sites_miss(
    bucket, command, tmp_path, compression, settings, saving
):
    members = [{"name": f"site-{number}"} for number in range(20)]
    resource = series_resource(
        compression=compression, members=members, sampling={"count": 2}, **settings
    )
    resource["spec"]["template"]["updates"].pop("maxCount", None)
    file = tmp_path / "series.yaml"
    file.write_text(json.dumps(resource))
    marks = {"num_examples": "1", "gradsharding.content": "Deltas"}
    delta = safetensors.numpy.save(tensors_of("F32"), marks)
    bucket.put("digits/0.safetensors", safetensors.numpy.save(tensors_of("F32")))
    for member in members:
        bucket.put(f"digits/1/updates/{member['name']}.safetensors", delta)
    document = json.loads(command("plan", str(file), "--json", "--compare")[1])
    download = document["site"]["download"]
    assert len(delta) / download == pytest.approx(saving, abs=0.01)
    egress = document["comparison"]["rows"][0]["usd_egress"]
    assert egress == pytest.approx(2 * download * 0.09e-9, abs=1e-8)
    out = command("plan", str(file))[1]
    assert "on average" in out
    assert ("held in memory" in out) == (compression == "Int1")


@pytest.mark.parametrize(("record", "option"), [("", "--dir"), ("failure", "state.size")])
def test_full_disk_names_the_option_that_the_site_has(tmp_path, monkeypatch, record, option):
    monkeypatch.setenv(FAILURE_VARIABLE, record)
    assert option in str(Shortage(tmp_path, needed=1 << 20, present=0, free=0))
    with pytest.raises(OSError, match=option), StateFolder(tmp_path).writing():
        raise OSError(errno.ENOSPC, "full")


@pytest.mark.parametrize(("fields", "rounds"), [({}, 1), ({"lateUpdates": {"maxStaleness": 1}}, 2)])
def test_plan_prices_the_multipart_uploads_of_members(bucket, command, tmp_path, fields, rounds):
    resource = series_resource(members=[{"name": "a"}, {"name": "b"}], **fields)
    resource["spec"]["template"]["updates"].pop("maxCount", None)
    file = tmp_path / "series.yaml"
    file.write_text(json.dumps(resource))

    def planned_usd():
        document = json.loads(command("plan", str(file), "--json")[1])
        return document["waiting_hour"]["usd"]

    bucket.put("digits/0.safetensors", safetensors.numpy.save(tensors_of("F16")))
    small = planned_usd()
    enlarge(bucket, "digits/0.safetensors")
    listings = 120 + 2 * 12  # of the round, and of each member's upload
    assert planned_usd() - small == pytest.approx(rounds * listings * PRICES.put)


def test_plan_prices_the_parts_of_a_request_limit(bucket, command, tmp_path):
    body = safetensors.numpy.save({"w": np.zeros(3 << 20, np.float32)}, {"num_examples": "1"})
    bucket.put("digits/0.safetensors", body)
    bucket.put("digits/1/updates/a.safetensors", body)
    file = tmp_path / "series.yaml"

    def puts(**fields):
        resource = series_resource(members=[{"name": "a"}, {"name": "b"}], **fields)
        resource["spec"]["template"]["updates"].pop("maxCount", None)
        file.write_text(json.dumps(resource))
        document = json.loads(command("plan", str(file), "--compare", "--json")[1])
        return document["comparison"]["rows"][0]["puts"]

    # Three parts and the three requests of a multipart upload replace one PUT.
    assert puts(maxRequestMiB=5) - puts() == 5

"""Once a site has pinned a roster, nothing sends a plain update with its invitation."""

import errno
import json
import os
import shutil
import sys
from pathlib import Path

import pytest
import safetensors.numpy
from support.invited_series import InvitedSeries
from support.memory_store import MemoryStore
from support.secure_kit import identity_of, make_roster
from support.stepped_series import initial_tensors, update_key

from gradsharding.cli import main
from gradsharding.client import Federation, upload
from gradsharding.errors import ResourceError, UpdateError

PINNED = "has pinned a roster"


@pytest.fixture
def series(tmp_path, monkeypatch):
    """A series whose pointer and URLs ask for plain updates."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "user"))
    (tmp_path / "a.key").write_bytes(identity_of("a").to_pem())
    (tmp_path / "a.key").chmod(0o600)
    safetensors.numpy.save_file(
        initial_tensors(1), tmp_path / "new.safetensors", {"num_examples": "1"}
    )
    with MemoryStore() as store, InvitedSeries(store.bucket("federation"), tmp_path) as series:
        series.decompress()
        yield series


def pin(series, urls=None, **options):
    roster = make_roster(["a", "b", "c", "d"]).fingerprint
    identity = series.folder / "a.key"
    return Federation(urls=urls or series.file, identity=identity, roster=roster, **options)


def upload_command(series, file=None, *options):
    update = series.folder / "new.safetensors"
    return main(["upload", str(update), "--urls", str(file or series.file), *options])


def has_update(series):
    return series.bucket.stat(update_key(1)) is not None


def test_commands_send_no_plain_update_but_download(series, capsys):
    pin(series).close()
    assert upload_command(series) == 2
    assert PINNED in capsys.readouterr().err
    join = ["join", "--urls", str(series.file), "--dir", str(series.folder / "a")]
    assert main([*join, "--exec", "unused"]) == 2
    assert PINNED in capsys.readouterr().err
    assert not has_update(series)
    assert main(["download", "--urls", str(series.file), str(series.model)]) == 0


@pytest.mark.parametrize("is_compressed", [False, True])
def test_federation_downloads_but_sends_nothing(series, is_compressed):
    with series.client() as earlier:
        if is_compressed:
            series.publish(evaluation="scores/")
        series.download(earlier)
        pin(series).close()
        with pytest.raises(ResourceError, match=PINNED):
            earlier.upload(initial_tensors(1), num_examples=1)
        assert not earlier.submit_evaluation({"loss": 1})
        assert "--share-metrics" in series.messages[-1]
    with series.client() as later:
        with pytest.raises(ResourceError, match=PINNED):
            later.wait(timeout_seconds=0)
        assert later.download(series.model).path == series.model
    assert not has_update(series)


def test_access_of_a_pinned_federation_takes_no_plain_update(series):
    with pin(series) as site:
        site.poll()
        with pytest.raises(UpdateError, match=PINNED):
            upload(initial_tensors(1), site.access, update_key(1), num_examples=1)
    assert not has_update(series)


@pytest.mark.parametrize("replacement", ["renewal", "invitation", "url file"])
def test_record_beside_the_file_survives_its_replacement(series, replacement, capsys):
    pin(series).close()
    shutil.rmtree(series.folder / "user")
    if replacement == "url file":
        series.file.write_text(json.dumps(series.urls().to_document()))
        with Federation(urls=series.file) as site, pytest.raises(ResourceError, match=PINNED):
            site.wait(timeout_seconds=0)
    else:  # as an earlier release renews it, without any field of ours
        series.token = "first" if replacement == "renewal" else "second"
        series.pass_time(0.1)
        series.invite()
    assert upload_command(series, None, "--round", "1") == 2
    assert PINNED in capsys.readouterr().err
    assert not has_update(series)


@pytest.mark.skipif(sys.platform == "win32", reason="needs /dev/fd")
@pytest.mark.parametrize("token", ["first", "second"])
def test_record_covers_a_pipe(series, token, capsys):
    pin(series, series.invitation()).close()
    series.token = token
    series.invite()
    reader, writer = os.pipe()
    os.write(writer, series.file.read_bytes())
    os.close(writer)
    status = upload_command(series, f"/dev/fd/{reader}")
    os.close(reader)
    assert status == 2
    assert PINNED in capsys.readouterr().err


def test_record_does_not_follow_the_access_document(series):
    with pin(series, series.invitation()) as site:
        site.poll()
        document = json.loads(series.bucket.get(series.document_key))
    document["urls"]["pointer"]["key"] = document["urls"]["reads"][0]["key"] = "other.json"
    series.bucket.put(series.document_key, json.dumps(document).encode())
    assert upload_command(series) == 2
    assert not has_update(series)


def test_state_dir_holds_the_record_if_no_other_folder_can(series):
    (series.folder / "user").touch()
    pin(series, series.invitation(), state_dir=series.state).close()
    with series.client() as site, pytest.raises(ResourceError, match=PINNED):
        site.wait(timeout_seconds=0)


def test_pin_that_cannot_be_recorded_causes_a_warning(series, caplog):
    (series.folder / "user").touch()
    with pin(series, series.invitation()) as site:
        site.poll()
        assert "cannot be recorded" in caplog.text
        with pytest.raises(UpdateError, match=PINNED):
            upload(initial_tensors(1), site.access, update_key(1), num_examples=1)


@pytest.mark.parametrize("is_pinned", [False, True])
def test_closed_user_folder_neither_stops_a_site_nor_hides_its_pin(series, monkeypatch, is_pinned):
    if is_pinned:
        pin(series).close()
    lstat = os.lstat

    def denying(path, **options):  # a folder's mode would not stop root
        if Path(path).is_relative_to(series.folder / "user"):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return lstat(path, **options)

    monkeypatch.setattr(os, "lstat", denying)
    assert upload_command(series) == (2 if is_pinned else 0)
    assert has_update(series) is not is_pinned


def test_deleting_the_named_files_undoes_the_record(series):
    pin(series).close()
    with series.client() as site, pytest.raises(ResourceError) as raised:
        site.wait(timeout_seconds=0)
    files = [Path(name) for name in str(raised.value).rpartition("delete ")[2].split(", ")]
    assert series.folder / "a.json.pin" in files
    for file in files:
        file.unlink()
    assert upload_command(series) == 0
    assert has_update(series)

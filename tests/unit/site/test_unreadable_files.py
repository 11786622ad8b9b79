"""A file that cannot be examined is not taken for a missing one."""

import errno
import os
from pathlib import Path

import pytest
from support.secure_kit import make_roster

from gradsharding._site.federation.secure.ledger import Ledger
from gradsharding._site.joining.local_folder import LocalFolder
from gradsharding._site.transport.sources.model_folder import config_metadata
from gradsharding.errors import ResourceError
from gradsharding_reducer.folder_store.storage import UPLOAD_RECORD, Storage, new_name


@pytest.fixture
def deny(monkeypatch):
    """Deny access to one file. Its mode would not stop root."""

    def deny(denied):
        def guarded(function):
            def call(path, *arguments, **options):
                if str(path) == str(denied):
                    raise PermissionError(errno.EACCES, "Permission denied", str(path))
                return function(path, *arguments, **options)

            return call

        monkeypatch.setattr(os, "stat", guarded(os.stat))
        monkeypatch.setattr(Path, "open", guarded(Path.open))
        assert not denied.exists()

    return deny


def test_secure_site_does_not_enter_a_round_again(tmp_path, deny):
    roster = make_roster()
    assert Ledger(tmp_path / "site.key").enter(roster, 1) is None
    (record,) = tmp_path.rglob("*.json")
    deny(record)
    with pytest.raises(ResourceError, match="Permission denied"):
        Ledger(tmp_path / "site.key").enter(roster, 1)


def test_update_does_not_lose_the_mark_of_its_config(tmp_path, deny):
    config = tmp_path / "adapter_config.json"
    config.write_text('{"lora_alpha": 8}')
    deny(config)
    with pytest.raises(PermissionError):
        config_metadata(tmp_path)


@pytest.mark.parametrize("name", ["tensors.safetensors", "unconfirmed.safetensors"])
def test_site_does_not_go_on_without_its_local_tensors(tmp_path, deny, name):
    folder = LocalFolder(tmp_path)
    deny(folder.path / name)
    with pytest.raises(PermissionError):
        folder.values()
    with pytest.raises(PermissionError):
        _ = folder.has_values


def test_trial_keeps_the_parts_of_an_upload(tmp_path, deny):
    storage = Storage(tmp_path)
    storage.begin_run()
    record = storage.uploads / new_name() / UPLOAD_RECORD
    record.parent.mkdir()
    record.touch()
    deny(record)
    with pytest.raises(PermissionError):
        storage.remove_leftovers()
    assert list(record.parent.iterdir()) == [record]


def test_trial_takes_no_data_for_leftovers(tmp_path, deny):
    storage = Storage(tmp_path)
    storage.begin_run()
    (storage.objects / "bucket").mkdir()
    data = storage.write_data([b"model"], saves_memory=False)
    deny(storage.objects / "bucket")
    with pytest.raises(PermissionError):
        storage.remove_leftovers()
    assert (storage.data / data.name).read_bytes() == b"model"

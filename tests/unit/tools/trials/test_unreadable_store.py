"""A trial's store does not take a file that cannot be examined for a missing one."""

import pytest
from support.denied_files import deny

from gradsharding_reducer.folder_store.storage import UPLOAD_RECORD, Storage, new_name

__all__ = ["deny"]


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

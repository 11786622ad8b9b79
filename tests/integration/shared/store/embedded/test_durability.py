"""Every file of a durable store has synchronous writes."""

import shutil
import subprocess
import sys

import pytest

from gradsharding._shared.store.embedded.durability import make_durable

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("chattr"), reason="needs Linux's file attributes"
)


def test_existing_and_later_files_are_synced(tmp_path):
    data = tmp_path / "data"
    existing = data / "journals/existing"
    existing.parent.mkdir(parents=True)
    existing.touch()

    make_durable(data)

    if subprocess.run(["chattr", "+S", tmp_path], capture_output=True).returncode != 0:
        pytest.skip("this file system lacks the attribute")
    later = existing.with_name("later")
    later.touch()
    for file in (existing, later):
        assert "Synchronous_Updates" in subprocess.check_output(["lsattr", "-l", file], text=True)

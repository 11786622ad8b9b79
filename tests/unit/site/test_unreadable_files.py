"""A file that cannot be examined is not taken for a missing one."""

import errno
import os
from pathlib import Path

import pytest
from support.secure_kit import make_roster

from gradsharding._site.federation.secure.ledger import Ledger
from gradsharding._site.transport.sources.model_folder import config_metadata
from gradsharding.errors import ResourceError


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

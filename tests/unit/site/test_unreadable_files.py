"""A file that cannot be examined is not taken for a missing one."""

import pytest
from support.denied_files import deny
from support.secure_kit import make_roster

from gradsharding._site.federation.secure.ledger import Ledger
from gradsharding._site.joining.local_folder import LocalFolder
from gradsharding._site.transport.sources.model_folder import config_metadata
from gradsharding.errors import ResourceError

__all__ = ["deny"]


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

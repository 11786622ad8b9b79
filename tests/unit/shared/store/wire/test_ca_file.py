"""Clients share the TLS context of a CA file."""

from pathlib import Path

import certifi
import pytest

from gradsharding._shared.store.wire.tls import context_from_file
from gradsharding.errors import StoreRefused


def test_ca_file_is_parsed_again_only_after_a_change(tmp_path):
    file = tmp_path / "ca.crt"
    file.write_bytes(Path(certifi.where()).read_bytes())
    assert context_from_file(str(file)) is context_from_file(str(file))
    file.write_text("no certificate")
    with pytest.raises(StoreRefused) as raised:
        context_from_file(str(file))
    assert raised.value.code == "CaBundle"

"""A ClientApp cannot say what its reply holds, so its site does."""

from pathlib import Path

import pytest

from gradsharding.formats.metadata.content import CONTENT

pytestmark = pytest.mark.framework


def test_reply_is_marked_as_weights(python, tmp_path):
    options = ("--sites", "2", "--rounds", "1", "--exclude", "head")
    app = Path(__file__).with_name("personal")
    python.run(tmp_path, "-m", "gradsharding", "simulate", *options, "--flower", app)
    updates = list(tmp_path.glob("trial/store/**/1/updates/site-*.safetensors*"))
    mark = f'"{CONTENT}":"Weights"'.encode()
    assert [mark in path.read_bytes() for path in updates] == [True, True]

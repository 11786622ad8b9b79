"""Run the guide that fine-tunes a pretrained language model with Int1."""

import re

import pytest
from support.tutorials import run_page

pytestmark = [pytest.mark.server, pytest.mark.timeout(900)]


def test_fine_tuned_model_generates_text(tmp_path):
    output = run_page("docs/guides/compression.md", tmp_path, "## Fine-tune a pretrained model")

    first_loss, second_loss = map(float, re.findall(r"clients reported loss (\S+)", output))
    assert second_loss < first_loss
    assert re.search(r"The for statement is used to \w+ \w+", output)
    assert "bit-identical" in output

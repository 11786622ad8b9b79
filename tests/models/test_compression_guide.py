"""Run the guide that fine-tunes a pretrained language model with Int1."""

import re
from pydoc_data.topics import topics

import pytest
import torch
from support.tutorials import run_page
from transformers import AutoModelForCausalLM, AutoTokenizer

pytestmark = [pytest.mark.server, pytest.mark.timeout(900)]


def loss_of(folder):
    """Score a model on the start of the chapter that the guide trains on."""
    tokenizer = AutoTokenizer.from_pretrained("distilbert/distilgpt2")
    text = " ".join(topics["compound"].split())
    tokens = tokenizer.encode(text, return_tensors="pt", verbose=False)[0]
    rows = tokens[: 8 * 64].reshape(8, 64)
    model = AutoModelForCausalLM.from_pretrained(folder)
    with torch.no_grad():
        return model(input_ids=rows, labels=rows).loss.item()


def test_fine_tuned_model_generates_text(tmp_path):
    output = run_page("docs/guides/compression.md", tmp_path, "## Fine-tune a pretrained model")

    assert output.count("clients reported loss") == 2
    # The rounds' own losses are of different passages, which vary with Python's version.
    assert loss_of(tmp_path / "final") < loss_of(tmp_path / "initial")
    assert re.search(r"The for statement is used to \w+ \w+", output)
    assert "bit-identical" in output

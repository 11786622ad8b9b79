"""Check that the method samples are valid and cover every method."""

from pathlib import Path

import pytest
from support.round_text import load_round

from gradsharding_reducer.methods import METHODS

SAMPLES = Path(__file__).parents[3] / "crds/samples"
METHOD_SAMPLES = sorted((SAMPLES / "methods").glob("*.yaml"))


@pytest.mark.parametrize("file", METHOD_SAMPLES, ids=lambda file: file.stem)
def test_sample_is_valid(file):
    text = file.read_text()
    spec = load_round(text, file.name)
    assert f"method: {spec.aggregation.method}\n" in text
    assert spec.updates.prefix == "digits/7/updates/"


def test_every_method_has_a_sample():
    samples = "\n".join(file.read_text() for file in METHOD_SAMPLES)
    assert [name for name in METHODS if name not in samples] == []
    assert {"clipping:", "noise:", "tensors:", "maxWeightShare:", "state:"} <= set(samples.split())

"""The guide and the sample show the example functions, which other tests compare with references."""

import re

import pytest
from support.custom_rounds import EXAMPLES
from support.round_text import load_round
from support.tutorials import ROOT

from gradsharding._tools.custom_methods.method_file import declare


@pytest.mark.parametrize("name", ["fednova", "qfedavg"])
def test_guide_has_the_body_of_the_example(name):
    _, body = re.split(r"-> np\.ndarray:\n", (EXAMPLES / f"{name}.py").read_text())
    assert body in (ROOT / "docs/guides/custom-method.md").read_text()


def test_sample_declares_its_example():
    text = (ROOT / "crds/samples/methods/custom.yaml").read_text()
    function = load_round(text, "custom.yaml").aggregation.custom
    assert declare(EXAMPLES / function.file, function.parameters).function == function

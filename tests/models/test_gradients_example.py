"""Run the local commands in the README of the gradients example."""

import pytest
from support.gradients_example import PAGE, copy_example, readme_block
from support.tutorials import run_page

pytestmark = [pytest.mark.server, pytest.mark.timeout(600)]


def test_mean_matches_the_gradient_of_the_combined_batch(tmp_path):
    copy_example(tmp_path)
    assert readme_block("text") in run_page(PAGE, tmp_path)


@pytest.mark.soak
def test_check_rejects_an_unweighted_mean(tmp_path):
    copy_example(tmp_path, [("str(len(examples))", "'1'")])
    with pytest.raises(AssertionError, match="Mismatched elements"):
        run_page(PAGE, tmp_path)

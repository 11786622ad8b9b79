"""Check the table of feature combinations."""

import pytest
from support.scripts import script

from gradsharding.errors import ResourceError

COMBINATIONS = script("combinations_reference")


def test_table_matches_the_validator():
    documented = COMBINATIONS.PAGE.read_text()
    assert documented == COMBINATIONS.filled(documented), "run: make generate"


def test_misspelled_feature_is_not_shown_as_unsupported():
    feature = COMBINATIONS.Feature("Sampling", {"samplng": {"count": 3}})
    with pytest.raises(ResourceError, match="samplng"):
        COMBINATIONS.table_row(feature)

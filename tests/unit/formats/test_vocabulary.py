"""Sites and ``average`` find the same differences between vocabularies."""

import pytest

from gradsharding.formats.vocabulary import clashes

EXPECTED = dict(enumerate(["a", "b", "<pad>"]))


@pytest.mark.parametrize(
    ("own", "moved"),
    [
        (["a", "b", "<pad>", "<site>"], []),
        (["a", "b", "[PAD]"], [False]),
        (["b", "a", "<pad>"], [True, True]),
        (["a", "b", "<site>", "<pad>"], [True]),
        (["a", "<pad>"], [True]),
    ],
    ids=["added", "renamed", "swapped", "inserted", "removed"],
)
def test_moved_tokens_are_told_from_renamed_ones(own, moved):
    assert [clash.is_moved for clash in clashes(dict(enumerate(own)), EXPECTED)] == moved

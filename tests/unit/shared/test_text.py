"""Long lists in messages."""

import pytest

from gradsharding._shared.text import abbreviate, and_more


@pytest.mark.parametrize(
    ("items", "text"),
    [("", ""), ("a", "'a'"), ("ab", "'a', 'b'"), ("abc", "'a', 'b' and 1 more")],
)
def test_only_items_beyond_the_limit_are_counted(items, text):
    assert abbreviate(list(items), 2, repr) == text


def test_joiner_appears_only_if_items_are_omitted():
    assert [and_more(omitted, " or ") for omitted in (-1, 0, 2)] == ["", "", " or 2 more"]

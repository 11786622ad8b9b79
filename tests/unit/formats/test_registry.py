"""Lookup of formats by key suffix."""

import pytest
from support.round_kit import spec

from gradsharding._coordinator.rounds.collection.propose import quorum_failure
from gradsharding._coordinator.rounds.reading.collected import Collected
from gradsharding.formats import npy, safetensors
from gradsharding.formats.names import is_candidate
from gradsharding.formats.registry import FORMATS, format_of


@pytest.mark.parametrize(
    ("key", "found"),
    [
        ("a/b.safetensors", safetensors),
        ("a.npy", npy),
        ("a.npy.safetensors", safetensors),
        ("a.NPY", None),
        ("safetensors", None),
        ("a.npy/b", None),
        ("", None),
    ],
)
def test_suffix_selects_format(key, found):
    assert format_of(key) is found
    assert is_candidate(key) is (found is not None)


def test_suffixes_are_unambiguous():
    assert [(a, b) for a in FORMATS for b in FORMATS if a != b and a.endswith(b)] == []
    assert all(suffix.startswith(".") for suffix in FORMATS)


def test_registered_format_is_listed_and_collected(monkeypatch):
    monkeypatch.setitem(FORMATS, ".toy", npy)
    assert ".safetensors or .npy or .toy" in str(quorum_failure(spec(), Collected(0, None, (), ())))
    assert is_candidate("updates/1.toy")

"""A stored document is read with one request, and an oversized one counts as damaged."""

import pytest

from gradsharding._coordinator.rounds.results import (
    MAX_DOCUMENT_BYTES,
    manifest_damage,
    read_document,
)
from gradsharding._shared.store.s3.s3_bucket import MAX_SMALL_OBJECT
from gradsharding.errors import StoreRefused
from gradsharding.errors.reason import Reason


class GetOnly:
    """A bucket that has only ``get``, which returns a document or raises an error with a code."""

    name = "models"

    def __init__(self, code=None):
        self.code = code

    def get(self, key):
        if self.code:
            raise StoreRefused(key, self.code)
        return b'{"version": 1}'


def test_document_needs_no_head_request():
    assert read_document(GetOnly(), "k") == {"version": 1}


def test_oversized_manifest_is_damaged():
    assert MAX_DOCUMENT_BYTES == MAX_SMALL_OBJECT
    assert manifest_damage(GetOnly("TooLong"), "k").reason is Reason.MANIFEST_UNREADABLE


def test_denied_document_is_not_taken_for_a_missing_one():
    with pytest.raises(StoreRefused) as refused:
        read_document(GetOnly("AccessDenied"), "k")
    assert refused.value.code == "AccessDenied"

"""A site's update counts only while its round starts from the model that it trained."""

from dataclasses import replace

import pytest

from gradsharding._site.federation.same_start import can_count
from gradsharding.api.pointer import Model, Pointer, SeriesState

INITIAL = Model("bucket", "0/model", "etag-0", 8)
FIRST = Model("bucket", "1/model", "etag-1", 8, "hash-1")
SECOND = Model("bucket", "2/model", "etag-2", 8, "hash-2")


def round_3(model, **changes):
    state = SeriesState.COLLECTING
    pointer = Pointer("study", state, 3, 9, "bucket", "3/", 1, None, None, "Weights", model)
    return replace(pointer, **changes)


@pytest.mark.parametrize(
    ("trained", "offered"),
    [
        (FIRST, SECOND),
        (INITIAL, FIRST),
        (None, FIRST),
        (INITIAL, replace(INITIAL, etag="replaced")),
        (FIRST, replace(FIRST, etag="again", sha256="computed again")),
    ],
)
def test_update_of_another_model_cannot_count(trained, offered):
    assert not can_count(round_3(trained), round_3(offered))


@pytest.mark.parametrize("model", [None, INITIAL, FIRST])
def test_update_counts_in_a_retry(model):
    assert can_count(round_3(model), round_3(model, deadline=99.0))


def test_update_counts_after_the_bucket_was_restored():
    restored = replace(FIRST, etag="copy", sha256=None)
    assert can_count(round_3(FIRST), round_3(restored))


@pytest.mark.parametrize("changes", [{"round": 4}, {"state": SeriesState.AGGREGATING}])
def test_late_update_counts_although_the_series_has_a_newer_model(changes):
    assert can_count(round_3(FIRST, max_staleness=1), round_3(SECOND, max_staleness=1, **changes))

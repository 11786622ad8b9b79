"""``watch`` shows a member's rejected update while the round collects."""

from dataclasses import replace

import pytest
import safetensors.numpy
from support.round_kit import tensors
from support.series_kit import POINTER, pointer
from support.watched_series import WatchedSeries

from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.watching.watcher import Watcher
from gradsharding.api.pointer import SeriesState
from gradsharding.cli.live import facts, view
from gradsharding.errors import StoreRefused

KEY = "digits/2/updates/north.safetensors"


@pytest.fixture
def series(bucket, command, tmp_path):
    """Round 2 collects, and north has omitted a tensor."""
    series = WatchedSeries(bucket, command, tmp_path)
    series.play(1)
    collecting = replace(pointer(bucket), state=SeriesState.COLLECTING, round=2, rounds=3)
    bucket.put(POINTER, collecting.to_json())
    series.upload(2, "east", "west")
    incomplete = tensors(2, 400)
    del incomplete["layer.bias"]
    bucket.put(KEY, safetensors.numpy.save(incomplete, {"num_examples": "10"}))
    return series


def watcher(series):
    file = SeriesFile(series.file, read_series(series.file), pytest.fail, pytest.fail)
    return Watcher(file, Runtime(open_buckets=lambda *_: (series.bucket, series.bucket)))


def test_rejection_is_shown_until_the_update_is_replaced(series):
    following = watcher(series)
    snapshot = following.poll()
    lines = dict(facts(snapshot))
    assert lines["round 2, east"] == "delivered"
    assert lines["round 2, north"].startswith("rejected: ")
    assert "layer.bias" in lines["round 2, north"]
    text = view(snapshot, 0.0).plain
    assert "2 delivered" in text
    assert "layer.bias" in text
    assert ["north", "rejected", "-", "-"] in [line.split() for line in text.splitlines()]
    series.upload(2, "north")
    assert dict(facts(following.poll()))["round 2, north"] == "delivered"


def test_watcher_that_may_not_read_updates_still_follows_the_round(series, bucket):
    def refuse(_op, key):
        if key == KEY:
            raise StoreRefused("denied", "AccessDenied")

    bucket.store.before = refuse
    assert dict(facts(watcher(series).poll()))["round 2, north"] == "delivered"

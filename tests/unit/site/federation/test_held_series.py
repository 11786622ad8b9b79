"""What a site does while a series is paused, or has gone back to a model that is missing."""

import json
from contextlib import ExitStack

import pytest
from support.stepped_series import model_key

from gradsharding._tools.session.store_options import StoreOptions
from gradsharding.api.pointer import SeriesState
from gradsharding.cli.commands.client.locations import resolve_model
from gradsharding.errors import ObjectGone


def key_to_download(series):
    file = series.folder / "urls.json"
    file.write_text(json.dumps(series.urls().to_document()))
    with ExitStack() as opened:
        _, key, *_ = resolve_model(file, 0, StoreOptions(), opened)
    return key


def test_abandoned_round_is_not_offered(compressed):
    series = compressed()
    series.publish(SeriesState.AGGREGATING, restart_round=2)
    with series.client() as client:
        with pytest.raises(TimeoutError, match="gone back"):
            client.wait(timeout_seconds=0)

        series.go_back(None)
        assert client.wait(timeout_seconds=0).round == 2


def test_series_may_finish_before_its_discarded_rounds(compressed):
    series = compressed()
    series.finish()
    series.publish(SeriesState.FINISHED, restart_round=3)
    with series.client() as client:
        assert client.wait(timeout_seconds=0).has_ended


def test_download_takes_the_model_of_a_closed_round_unless_it_is_discarded(compressed):
    series = compressed()
    series.finish()
    series.publish(SeriesState.AGGREGATING)
    assert key_to_download(series) == model_key(1)

    series.publish(SeriesState.AGGREGATING, restart_round=2)
    with pytest.raises(ObjectGone, match="discarded"):
        key_to_download(series)

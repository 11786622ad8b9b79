"""``watch`` on a finished series that has gone back to a missing model."""

from dataclasses import replace

import pytest
from support.series_kit import POINTER, pointer
from support.watched_series import WatchedSeries

from gradsharding._coordinator.series.restart_record import write_restarts
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.watching.watcher import Watcher
from gradsharding.api.pointer import SeriesState
from gradsharding.api.restarts import Restart, Restarts
from gradsharding.cli.live import view


def test_watch_does_not_end_while_the_series_is_held(bucket, command, tmp_path):
    watched = WatchedSeries(bucket, command, tmp_path, rounds=2)
    watched.play(1, 2)
    series = read_series(watched.file)
    write_restarts(series, bucket, Restarts((Restart(3, 1, discarded=(2,)),)))
    bucket.delete([series.output_key(1)])
    held = replace(pointer(bucket), state=SeriesState.AGGREGATING, restart_round=3)
    bucket.put(POINTER, held.to_json())

    runtime = Runtime(open_buckets=lambda *_: (bucket, bucket))
    snapshot = Watcher(SeriesFile({}, series, pytest.fail, pytest.fail), runtime).poll()
    assert not snapshot.has_ended
    assert "waiting for the runner" in view(snapshot, 0).plain

"""``watch`` and reports name the members whose invitations have expired."""

import time

import pytest
from support.watched_series import WatchedSeries

from gradsharding._coordinator.series.access import MemberServices
from gradsharding._coordinator.series.pointer.desired import Announcement
from gradsharding._coordinator.series.session import SeriesSession
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.watching.watcher import Watcher
from gradsharding.api.pointer import SeriesState
from gradsharding.cli.live import facts, view
from gradsharding.errors import StoreRefused


@pytest.fixture
def watcher(bucket, command, tmp_path):
    """A watcher of a series that waits for north and west."""
    file = WatchedSeries(bucket, command, tmp_path).file
    series = read_series(file)
    yesterday = MemberServices(series, bucket, bucket, bucket, lambda: time.time() - 24 * 3600)
    for name in ("north", "west"):
        yesterday.invite(name, 3600, False)
    session = SeriesSession(series, bucket, bucket, bucket)
    session.observe()
    session.publish(
        Announcement(SeriesState.COLLECTING, 1, None, 1, session.start_round(resume=True))
    )
    runtime = Runtime(open_buckets=lambda *_: (bucket, bucket))
    return Watcher(SeriesFile(file, series, pytest.fail, pytest.fail), runtime)


def test_watch_names_expired_members_and_the_remedy(watcher):
    snapshot = watcher.poll()
    [warning] = snapshot.report.warnings
    assert "north, west" in warning
    assert "gradsharding invite" in warning
    lines = dict(facts(snapshot))
    assert (lines["round 1"], lines["warning 1"]) == ("waiting for new invitations", warning)
    assert "north, west" in view(snapshot, time.time()).plain


def test_watch_needs_no_permission_for_the_access_prefix(watcher, bucket):
    def deny(_op, key):
        if ".access/" in key:
            raise StoreRefused("denied", "AccessDenied")

    bucket.store.before = deny
    assert watcher.poll().report.warnings == ()

"""A site reads the pointer often while the next round is due, at no cost to an idle site."""

from itertools import pairwise
from math import inf

import pytest

from gradsharding._site.transport.connection.waiting import (
    POLL_SECONDS,
    DefaultInterval,
    PollSchedule,
    TrainingSchedule,
    idle_pause,
)

HOUR = 3600


class Site:
    """A site on a simulated clock that has just uploaded, after a wait of ``previous`` seconds."""

    def __init__(self, previous=None, sites=3):
        self.now = 0.0
        self.schedule = PollSchedule(lambda: self.now)
        if previous is not None:
            self.schedule.record_upload()
            self.now += previous
        self.schedule.record_round(sites)
        self.schedule.record_upload()

    def wait(self, seconds, longest=POLL_SECONDS, took=0.0):
        """Return the pauses until the first read after this time."""
        end, pauses = self.now + seconds, []
        while self.now < end:
            pauses.append(self.schedule.pause(longest, took))
            self.now += pauses[-1]
        return pauses


@pytest.mark.parametrize("default", [POLL_SECONDS, DefaultInterval(1)], ids=["Federation", "join"])
@pytest.mark.parametrize("previous", [None, 0.2, 30, 100, 1000])
@pytest.mark.parametrize("closes", [0, 60, HOUR / 2])
def test_idle_hour_needs_no_more_reads_than_the_release(default, previous, closes):
    """7756355 read the pointer at the default interval."""
    site = Site(previous)
    pauses = site.wait(closes, default)
    site.schedule.record_change()
    pauses += site.wait(HOUR - closes, default)
    assert len(pauses) <= HOUR / default


@pytest.mark.parametrize(
    ("previous", "seconds", "lost"),
    [(None, 0.15, 0.02), (None, 4, 0.4), (4, 4.1, 0.02), (4, 3, 0.12)],
)
def test_next_round_is_noticed_soon_when_it_is_due(previous, seconds, lost):
    assert Site(previous).wait(seconds)[-1] <= lost


def test_changed_pointer_restarts_the_quick_reads():
    site = Site()
    assert site.wait(200)[-1] == 2
    site.schedule.record_change()
    assert site.wait(0.1)[-1] == 0.02


def test_site_without_a_round_reads_at_the_interval():
    assert PollSchedule().pause(POLL_SECONDS, 0.0) == 2


@pytest.mark.parametrize("longest", [0.01, 2, 2.0, 60])
def test_explicit_interval_is_the_longest_pause(longest):
    site = Site()
    pauses = site.wait(1, longest)
    site.now += HOUR
    assert max(pauses + site.wait(1, longest)) == longest


@pytest.mark.parametrize("sites", [10, 100, 1000])
def test_many_sites_together_read_at_most_500_times_a_second(sites):
    assert sites / min(Site(1, sites).wait(10)) <= 500


def test_slow_store_is_read_less_often():
    assert min(Site().wait(10, took=0.3)) == 0.3


def site_after(*waits):
    site = Site()
    for seconds in waits:
        site.now += seconds
        site.schedule.record_round(3)
        site.schedule.record_upload()
    return site


def test_steady_rounds_need_few_reads_and_are_noticed_at_once():
    site = site_after(5, 5)
    pauses = site.wait(2)
    site.schedule.record_change()
    pauses += site.wait(5 - sum(pauses))
    assert len(pauses) <= 15
    assert pauses[-1] <= 0.025


def test_one_slow_round_does_not_delay_the_next():
    assert site_after(0.3, 60).wait(0.3)[-1] <= 0.03


def test_default_interval_grows_only_in_a_long_wait():
    site = Site()
    assert max(site.wait(299)) == 2
    assert site.wait(3 * HOUR)[-1] == 10
    site.schedule.record_change()
    assert site.wait(0.1)[-1] == 0.02


def test_secure_site_stays_in_time_for_the_first_phase():
    assert idle_pause(POLL_SECONDS, 24 * HOUR, is_secure=True) == 2.5


def test_long_training_saves_the_quickest_reads():
    site = Site()
    site.now += 600
    site.schedule.record_upload()
    assert min(site.wait(10)) == 0.6
    site.schedule.record_change()
    assert site.wait(0.1)[-1] == 0.04


def training_reads(poll_seconds, deadline=inf):
    """Return the times of the reads in ten minutes of training."""
    now = 0
    schedule = TrainingSchedule(lambda: now)
    reads = []
    while (now := now + poll_seconds) <= 600:
        if schedule.take_read(poll_seconds, now - deadline):
            reads.append(now)
    return reads


def test_training_site_reads_rarely():
    reads = training_reads(DefaultInterval(1))
    assert reads[:3] == [1, 2, 3]
    assert len(reads) <= 31
    assert max(later - earlier for earlier, later in pairwise(reads)) == 30


def test_training_site_reads_right_after_the_deadline():
    reads = training_reads(DefaultInterval(1), deadline=400.5)
    assert {401, 402, 403} <= set(reads)
    assert len(reads) <= 42


def test_explicit_interval_holds_during_training():
    assert len(training_reads(1.0)) == 600

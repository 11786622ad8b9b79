"""A site's multipart upload, when its round ends first."""

import pytest
from simulation.determinism import small_parts
from simulation.features import BUCKET, DEADLINE_SECONDS, members

from gradsharding.errors.reason import Reason


@pytest.fixture
def start_stalled(start):
    def start_stalled(**fields):
        world = start(members=members("ab"), **fields)
        world.store.min_part = 0
        world.uploads.stalls["b"] = 2 * DEADLINE_SECONDS
        return world

    with small_parts():
        yield start_stalled


@pytest.mark.parametrize("late", [None, {"maxStaleness": 1}], ids=["plain", "late updates"])
def test_rerun_uses_the_upload_that_missed_the_deadline(start_stalled, late):
    world = start_stalled(rounds=1, min_count=2, lateUpdates=late)
    assert world.settle() is Reason.ROUND_FAILED
    world.stop_sites()
    world.retry_failed_round()
    assert world.settle() is Reason.FINISHED
    assert world.scheduler.counts["update sent in parts"] == 2


def test_upload_that_can_no_longer_count_is_aborted(start_stalled):
    world = start_stalled(rounds=1)
    assert world.settle() is Reason.FINISHED
    assert world.scheduler.counts["update too late"] == 1
    assert world.store.content(BUCKET).uploads == {}

"""The runner replaces an overdue upload that fails while new ones work, and no other."""

from dataclasses import replace

import pytest
from support.access_world import HOUR, World, large
from support.lost_quorum import LostQuorum
from support.memory_store import MemoryStore
from support.stepped_series import update_key

from gradsharding._shared.store.stuck_uploads import PATIENCE_SECONDS
from gradsharding.errors import StoreUnreachable

KEY = update_key(1, "north")
NEEDS_PARTS = large(1).model
FITS_ONE_PUT = replace(NEEDS_PARTS, bytes=52 << 20)


class OpenRound:
    """A round with an hour's deadline, whose member north has stored one part."""

    def __init__(self, store, model):
        self.world = World(store)
        self.bucket = self.world.bucket
        self._invitation = self.world.invite("north", lifetime=100 * HOUR)
        self._pointer = large(1, model=model, deadline=self.world.clock.now + HOUR)
        self._keeper = self.world.keeper()
        self._keeper.announce(self._pointer)
        self._keeper.renew(self._pointer)
        self.first = self.issued
        self.bucket.put_part(KEY, self.first, 1, b"part")

    def wait(self, seconds, times=1):
        for _ in range(times):
            self.world.clock.now += seconds
            self._keeper.renew(self._pointer)

    def run(self, seconds):
        """Make only the passes that the keeper asks for, as a runner does."""
        for _ in range(int(seconds)):
            self.world.clock.now += 1
            if self._keeper.is_due():
                self._keeper.renew(self._pointer)

    @property
    def issued(self):
        (update,) = self.world.read(self._invitation).urls.updates
        return update.multipart.upload_id

    @property
    def keeps_part(self):
        return self.issued == self.first and bool(self.bucket.list_parts(KEY, self.first))


@pytest.fixture(params=[NEEDS_PARTS, FITS_ONE_PUT], ids=["parts", "one PUT"])
def round_(request):
    with MemoryStore() as store:
        yield OpenRound(store, request.param)


@pytest.mark.parametrize("is_listed", [True, False])
def test_stuck_upload_is_replaced_after_a_minute(round_, is_listed, caplog):
    minio = LostQuorum(round_.bucket)
    minio.strand_open_uploads()
    minio.unlisted = set() if is_listed else {round_.first}
    round_.wait(HOUR)
    round_.wait(PATIENCE_SECONDS - 1)
    assert round_.keeps_part
    round_.wait(1)
    assert round_.issued != round_.first
    assert list(round_.world.store.content("federation").uploads) == [round_.issued]
    assert caplog.text.count(KEY) == 1


def test_upload_is_replaced_after_half_of_the_deadline(round_):
    LostQuorum(round_.bucket).strand_open_uploads()
    round_.wait(60, times=30)
    assert round_.keeps_part
    round_.wait(60)
    assert round_.issued != round_.first


def test_keeper_returns_to_a_stuck_upload_after_a_minute(round_):
    round_.wait(300, times=5)  # the passes back off
    LostQuorum(round_.bucket).strand_open_uploads()
    round_.wait(300)
    round_.run(PATIENCE_SECONDS)
    assert round_.issued != round_.first


def test_upload_that_gets_stuck_after_hours_is_replaced_within_minutes(round_):
    round_.wait(300, times=60)
    LostQuorum(round_.bucket).strand_open_uploads()
    round_.wait(300, times=2)
    assert round_.issued != round_.first


def test_upload_that_recovers_between_restarts_keeps_its_parts(round_):
    minio = LostQuorum(round_.bucket)
    for _ in range(3):
        minio.strand_open_uploads()
        round_.wait(HOUR)
        minio.stuck.clear()
        round_.wait(PATIENCE_SECONDS)
    assert round_.keeps_part


@pytest.mark.parametrize("cause", ["slow site", "outage", "end of an outage", "rate limit"])
def test_other_causes_cost_no_part(round_, cause):
    minio = LostQuorum(round_.bucket)
    minio.is_outage = cause == "outage"

    def throttle(_key, _upload):
        raise StoreUnreachable("HTTP 429")

    def fails_until_a_new_upload(_key, _upload):
        return requests[-1:] != [("abort_upload", KEY)]

    requests = round_.world.record()
    if cause == "end of an outage":
        round_.bucket.lacks_write_quorum = fails_until_a_new_upload
    elif cause == "rate limit":
        round_.bucket.lacks_write_quorum = throttle
    round_.wait(HOUR, times=4)
    assert round_.keeps_part


def test_site_that_has_sent_one_put_instead_gets_no_new_upload(round_, caplog):
    LostQuorum(round_.bucket).strand_open_uploads()
    round_.bucket.put(KEY, b"update")
    round_.wait(HOUR, times=3)
    assert round_.issued == round_.first
    assert KEY not in caplog.text


def test_hour_of_waiting_for_a_slow_site_takes_few_tests(round_):
    round_.wait(HOUR)
    requests = round_.world.record()
    round_.wait(60, times=60)
    assert requests.count(("lacks_write_quorum", KEY)) == 15

"""A collecting round tells a store that takes no updates from sites that send none."""

import numpy as np
import pytest
from support.round_kit import OUTPUT, PREFIX, Clock, make_round, spec, tensors, upload
from support.secure_kit import make_roster
from support.secure_rounds import DEADLINE, Coordinator, Sites, secure_spec

from gradsharding.errors import StoreNotWritable, StoreRefused, StoreUnreachable
from gradsharding.rounds.state.step import Calls, RoundPhase
from gradsharding.secure.phases import Phase
from gradsharding.store.wire.error_mapping import WriteFailed

MIB = 1 << 20
FULL = StoreNotWritable("the store is full", "XMinioStorageFull")


class Parts:
    """Records the sizes of a bucket's parts, and raises ``error`` for those above ``room``."""

    def __init__(self, bucket):
        self.sizes = []
        self.error = None
        self.room = 1
        self._put_part = bucket.put_part
        bucket.put_part = self._write

    def _write(self, key, upload_id, number, body):
        self.sizes.append(len(body))
        if self.error and len(body) > self.room:
            raise self.error
        return self._put_part(key, upload_id, number, body)


def waiting_round(bucket, min_count=1, awaits_store=True):
    """Return a round with one of two updates and 60 seconds left, and its clock."""
    upload(bucket, "a.safetensors", tensors(0))
    clock = Clock()
    limits = spec(updates_minCount=min_count, updates_maxCount=2)
    round_ = make_round(bucket, clock=clock, spec=limits, awaits_store=awaits_store)
    assert round_.reconcile(Calls()).until == clock.now + 60
    return round_, clock


@pytest.mark.parametrize("min_count", [1, 2])
@pytest.mark.parametrize(
    ("error", "room"), [(FULL, 1000), (WriteFailed("500"), 1000), (StoreUnreachable("503"), 0)]
)
def test_round_neither_closes_nor_fails_while_the_store_is_full(bucket, min_count, error, room):
    round_, clock = waiting_round(bucket, min_count)
    parts = Parts(bucket)
    parts.error = error
    parts.room = room
    for seconds in (60, 3600):
        clock.now += seconds
        with pytest.raises(type(error)):
            round_.reconcile(Calls())
    parts.error = None
    assert round_.reconcile(Calls()).until == clock.now + 60
    assert not bucket.list_uploads(OUTPUT)


@pytest.mark.parametrize(("awaits_store", "probes"), [(True, 4), (False, 0)])
def test_working_store_is_probed_rarely_and_moves_no_deadline(bucket, awaits_store, probes):
    round_, clock = waiting_round(bucket, awaits_store=awaits_store)
    parts = Parts(bucket)
    while (step := round_.reconcile(Calls())).phase is RoundPhase.COLLECTING:
        assert step.delay > 0
        clock.now += step.delay
    assert clock.now == round_.started + 60
    assert parts.sizes == [bucket.stat(f"{PREFIX}a.safetensors").size] * probes


@pytest.mark.parametrize(
    "error",
    [StoreRefused("", "AccessDenied"), StoreRefused("", "HTTP413"), StoreUnreachable("504")],
)
def test_runners_own_limits_do_not_hold_the_round(bucket, error):
    round_, clock = waiting_round(bucket)
    Parts(bucket).error = error
    clock.now += 60
    assert round_.reconcile(Calls()).phase is RoundPhase.REDUCING


@pytest.mark.parametrize("phase", list(Phase))
def test_secure_phase_outlasts_a_full_store(bucket, phase):
    roster = make_roster("abcd")
    sites = Sites(bucket, roster)
    coordinator = Coordinator(bucket, secure_spec(roster), awaits_store=True)
    coordinator.clock.now = coordinator.run(sites, until=phase).until
    parts = Parts(bucket)
    parts.error = FULL
    with pytest.raises(StoreNotWritable):
        coordinator.poll()
    coordinator.clock.now += 10 * DEADLINE
    parts.error = None
    assert coordinator.run(sites).finished.succeeded
    sites.assert_mean_of("abcd")


@pytest.mark.parametrize("has_failed", [False, True])
def test_round_with_all_its_updates_needs_no_room_for_another(bucket, has_failed):
    round_, clock = waiting_round(bucket)
    Parts(bucket).error = FULL
    clock.now += 15
    if has_failed:
        with pytest.raises(StoreNotWritable):
            round_.reconcile(Calls())
    upload(bucket, "b.safetensors", tensors(1))
    assert round_.reconcile(Calls()).phase is RoundPhase.REDUCING


@pytest.mark.parametrize(("mib_per_second", "last_mib"), [(64, 8), (0.5, 2)])
def test_only_the_last_probe_is_large_and_it_fits_the_uplink(bucket, mib_per_second, last_mib):
    upload(bucket, "a.safetensors", {"weight": np.zeros(2 * MIB, np.float32)})
    clock = Clock()
    limits = spec(updates_minCount=1, updates_maxCount=2)
    round_ = make_round(bucket, clock=clock, spec=limits, awaits_store=True, keeps_deadline=True)
    sent_mib = []

    def put_part(_key, _upload, _number, body):
        sent_mib.append(len(body) // MIB)
        clock.now += len(body) / MIB / mib_per_second

    bucket.put_part = put_part
    while (step := round_.reconcile(Calls())).phase is RoundPhase.COLLECTING:
        assert step.deadline == round_.started + 60
        clock.now += step.delay
    assert sent_mib == [1, 1, 1, 1, last_mib]

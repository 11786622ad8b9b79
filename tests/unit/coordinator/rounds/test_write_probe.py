"""A collecting round tells a store that takes no updates from sites that send none."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from support.round_kit import PREFIX, SMALL, Clock, make_round, run, spec, tensors, upload
from support.secure_kit import make_roster
from support.secure_rounds import DEADLINE, Coordinator, Sites, secure_spec

from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reading.collected import Collected
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.rules.write_probe import WriteProbe
from gradsharding._coordinator.rounds.state.step import Calls, Intent, RoundPhase
from gradsharding._coordinator.rounds.wait_policy import SERIES
from gradsharding._shared.secure.phases import Phase
from gradsharding._shared.store.wire.error_mapping import WriteFailed
from gradsharding.errors import StoreNotWritable, StoreRefused, StoreUnreachable
from gradsharding.errors.reason import Reason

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
    assert not unfinished_keys(bucket)


@pytest.mark.parametrize(("awaits_store", "probes"), [(True, 4), (False, 0)])
def test_working_store_is_probed_rarely_and_moves_no_deadline(bucket, awaits_store, probes):
    round_, clock = waiting_round(bucket, awaits_store=awaits_store)
    parts = Parts(bucket)
    while (step := round_.reconcile(Calls())).phase is RoundPhase.COLLECTING:
        assert step.delay > 0
        clock.now += step.delay
    assert clock.now == round_.collection.started + 60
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
        assert step.deadline == round_.collection.started + 60
        clock.now += step.delay
    assert sent_mib == [1, 1, 1, 1, last_mib]


def round_with_own_bucket(bucket, names, **changes):
    """Return a round of three places whose updates have their own bucket, its clock and that bucket."""
    updates = bucket.store.bucket("inbox")
    for name in names:
        upload(updates, f"{name}.safetensors", tensors(0))
    clock = Clock()
    limits = spec(updates_bucket="inbox", updates_minCount=2, updates_maxCount=3, **changes)
    options = RoundOptions(started=clock.now, policy=SERIES, clock=clock, tuning=SMALL)
    round_ = Round(limits, "uid", updates, bucket, options)
    round_.reconcile(Calls())
    return round_, clock, updates


def test_probe_tests_the_bucket_of_the_updates(bucket):
    round_, clock, updates = round_with_own_bucket(bucket, "a")
    Parts(updates).error = FULL
    output_parts = Parts(bucket)
    for seconds in (60, 3600):
        clock.now += seconds
        with pytest.raises(StoreNotWritable):
            round_.reconcile(Calls())
    assert not output_parts.sizes


@pytest.mark.parametrize(
    ("error", "reason"), [(FULL, Reason.STORE_DENIED), (WriteFailed(""), Reason.STORE_UNREACHABLE)]
)
def test_quorum_that_fills_its_own_bucket_closes_after_one_more_deadline(bucket, error, reason):
    round_, clock, updates = round_with_own_bucket(bucket, "a")
    upload(updates, "b.safetensors", tensors(1))
    Parts(updates).error = error
    clock.now += 15
    while (step := round_.reconcile(Calls())).phase is RoundPhase.COLLECTING:
        assert (step.blocker.reason, step.deadline) == (reason, round_.collection.started + 120)
        clock.now += step.delay
    assert (step.phase, clock.now) == (RoundPhase.REDUCING, round_.collection.started + 120)


def test_repair_within_that_deadline_admits_the_other_sites(bucket):
    round_, clock, updates = round_with_own_bucket(bucket, "ab")
    parts = Parts(updates)
    parts.error = FULL
    clock.now += 60
    assert round_.reconcile(Calls()).blocker is not None
    parts.error = None
    clock.now += 20
    step = round_.reconcile(Calls())
    assert (step.blocker, step.deadline) == (None, round_.collection.started + 120)


def test_each_refusal_adds_a_quarter_up_to_one_deadline(bucket):
    round_, clock, updates = round_with_own_bucket(bucket, "ab", updates_deadlineSeconds=600)
    Parts(updates).error = FULL
    started = clock.now
    deadlines = set()
    while (step := round_.reconcile(Calls())).phase is RoundPhase.COLLECTING:
        deadlines.add(step.deadline - started)
        clock.now += step.delay
    assert deadlines == {600, 750, 900, 1050, 1200}
    assert not unfinished_keys(updates)
    assert unfinished_keys(bucket) == [round_.context.keys.output]


@pytest.mark.parametrize("error", [FULL, WriteFailed("500")])
def test_quorum_waits_while_the_output_has_no_room_either(bucket, error):
    round_, clock, updates = round_with_own_bucket(bucket, "ab")
    Parts(updates).error = FULL
    output_parts = Parts(bucket)
    output_parts.error = error
    for seconds in (60, 3600):
        clock.now += seconds
        with pytest.raises(StoreNotWritable):
            round_.reconcile(Calls())
    assert not unfinished_keys(bucket)
    output_parts.error = None
    clock.now += round_.reconcile(Calls()).until - clock.now
    assert round_.reconcile(Calls()).phase is RoundPhase.REDUCING


def restart_an_hour_later(round_, clock):
    context = round_.context
    clock.now += 3600
    started = round_.collection.started
    options = RoundOptions(started=started, policy=SERIES, clock=clock, tuning=SMALL)
    return Round(context.spec, "uid", context.updates, context.output, options)


@pytest.mark.parametrize("restarts", [False, True])
def test_runner_that_finds_its_round_overdue_waits_for_a_full_store(bucket, restarts):
    round_, clock, updates = round_with_own_bucket(bucket, "ab")
    all_parts = [Parts(updates), Parts(bucket)]
    for parts in all_parts:
        parts.error = FULL
    if restarts:
        round_ = restart_an_hour_later(round_, clock)
    for _ in range(2):
        clock.now += 3600
        with pytest.raises(StoreNotWritable):
            round_.reconcile(Calls())
    for parts in all_parts:
        parts.error = None
    assert round_.reconcile(Calls()).until == clock.now + 60
    upload(updates, "c.safetensors", tensors(0))
    assert round_.reconcile(Calls()).phase is RoundPhase.REDUCING
    assert len(round_.collection.collected.accepted) == 3


@pytest.mark.parametrize(
    ("is_complete", "error", "probes"), [(False, None, 1), (False, FULL, 1), (True, None, 0)]
)
def test_restart_closes_an_overdue_round_whose_output_has_room(bucket, is_complete, error, probes):
    round_, clock, updates = round_with_own_bucket(bucket, "ab")
    if is_complete:
        upload(updates, "c.safetensors", tensors(0))
    parts = Parts(updates)
    parts.error = error
    assert restart_an_hour_later(round_, clock).reconcile(Calls()).phase is RoundPhase.REDUCING
    assert len(parts.sizes) == probes


def test_suspension_does_not_count_as_an_outage(bucket):
    round_, clock = waiting_round(bucket)
    round_.reconcile(Calls(), Intent.SUSPEND)
    clock.now += 86_400
    round_.collection.started = clock.now
    parts = Parts(bucket)
    parts.error = FULL
    with pytest.raises(StoreNotWritable):
        round_.reconcile(Calls())
    parts.error = None
    assert round_.reconcile(Calls()).until <= clock.now + 120


def test_restart_keeps_an_overdue_secure_round_open_while_the_store_is_full(bucket):
    roster = make_roster("abcd")
    sites = Sites(bucket, roster)
    options = {"awaits_store": True, "keeps_deadline": True}
    first = Coordinator(bucket, secure_spec(roster), **options)
    first.run(sites, until=Phase.UPDATE)
    sites.act("abc")
    parts = Parts(bucket)
    parts.error = FULL
    first.clock.now += 10 * DEADLINE
    started = first.round.collection.started
    second = Coordinator(bucket, secure_spec(roster), first.clock, started=started, **options)
    with pytest.raises(StoreNotWritable):
        second.poll()
    parts.error = None
    assert second.run(sites).finished.succeeded
    sites.assert_mean_of("abcd")


def test_denied_probe_of_the_output_does_not_hold_the_quorum(bucket):
    round_, clock, updates = round_with_own_bucket(bucket, "ab")
    Parts(updates).error = FULL
    Parts(bucket).error = StoreRefused("", "AccessDenied")
    clock.now += 120
    assert round_.reconcile(Calls()).phase is RoundPhase.REDUCING


def test_secure_round_needs_no_room_for_an_update_once_it_has_its_survivors(bucket):
    roster = make_roster("abcd")
    sites = Sites(bucket, roster)
    coordinator = Coordinator(bucket, secure_spec(roster), awaits_store=True)
    coordinator.run(sites, until=list(Phase)[3])
    parts = Parts(bucket)
    coordinator.clock.now += DEADLINE / 4
    sites.act("abcd")
    coordinator.poll()
    assert parts.sizes == [1024]


@pytest.mark.parametrize("has_update", [False, True])
def test_probe_is_no_larger_than_a_compressed_update(bucket, has_update):
    bucket.put("model.safetensors", bytes(MIB))
    limits = spec()
    limits = replace(
        limits,
        updates=replace(limits.updates, model=SimpleNamespace(key="model.safetensors")),
        output=replace(limits.output, patch="Int8"),
    )
    update = SimpleNamespace(update=SimpleNamespace(size=1000))
    collected = Collected(1, None, (update,) if has_update else (), ())
    parts = Parts(bucket)
    context = replace(make_round(bucket).context, spec=limits)
    WriteProbe(context).check(collected, expects_updates=True)
    assert parts.sizes == [1000 if has_update else pytest.approx(MIB / 4, rel=0.15)]


def fail_aborts(bucket, error):
    def abort_upload(_key, _upload):
        raise error

    bucket.abort_upload = abort_upload


def unfinished_keys(bucket):
    return [upload.key for upload in bucket.store.content(bucket.name).uploads.values()]


def test_denied_abort_warns_once_and_ends_the_probes(bucket, platform, caplog):
    bucket.store.credentials = replace(bucket.store.credentials, access_key="may-not-abort")
    fail_aborts(bucket, StoreRefused("denied", "AccessDenied"))
    for _ in range(2):  # as in consecutive rounds
        round_, clock = waiting_round(bucket)
        for _ in range(3):
            clock.now += 15
            round_.reconcile(Calls())
    clock.now += 15
    assert run(round_, platform).succeeded
    assert unfinished_keys(bucket) == [f"{round_.context.keys.folder}write-check"]
    assert caplog.text.count("s3:AbortMultipartUpload") == 1


def test_probes_resume_once_the_denied_abort_succeeds(bucket, caplog):
    bucket.store.credentials = replace(bucket.store.credentials, access_key="denied-briefly")
    parts = Parts(bucket)
    for _ in range(2):
        round_, clock = waiting_round(bucket)
        fail_aborts(bucket, StoreRefused("denied", "HTTP403"))
        clock.now += 15
        round_.reconcile(Calls())
        assert len(unfinished_keys(bucket)) == 1
        del bucket.abort_upload
        parts.sizes.clear()
        clock.now += 15
        round_.reconcile(Calls())
        assert parts.sizes
        assert not unfinished_keys(bucket)
    assert caplog.text.count("s3:AbortMultipartUpload") == 1


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("error", [StoreUnreachable("503"), StoreRefused("", "ExpiredToken")])
def test_next_probe_aborts_what_an_outage_left(bucket, error, restarts):
    round_, clock = waiting_round(bucket)
    fail_aborts(bucket, error)
    clock.now += 15
    round_.reconcile(Calls())
    assert unfinished_keys(bucket)
    del bucket.abort_upload
    if restarts:
        round_, clock = waiting_round(bucket)
    clock.now += 15
    round_.reconcile(Calls())
    assert not unfinished_keys(bucket)

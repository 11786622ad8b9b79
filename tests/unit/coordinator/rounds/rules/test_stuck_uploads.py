"""A round replaces an upload that fails while new ones work, but keeps its parts in an outage."""

import asyncio
from math import inf

import pytest
from support import patch_kit
from support.inline_platform import InlinePlatform
from support.lost_quorum import LostQuorum
from support.round_kit import (
    NO_PAUSES,
    OUTPUT,
    PREFIX,
    SMALL,
    Clock,
    assert_mean,
    make_round,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.platforms.base import StoreFailed
from gradsharding._coordinator.rounds.state.step import Calls, Intent, RoundPhase
from gradsharding._shared.store.stuck_uploads import PATIENCE_SECONDS
from gradsharding.errors import StoreUnreachable
from gradsharding.errors.reason import Reason

UPDATES = [(tensors(seed), 10) for seed in range(2)]


@pytest.fixture
def minio(bucket):
    return LostQuorum(bucket)


class Run:
    """Runs a round of two shards. ``disturb`` is called before each step once one has finished."""

    def __init__(self, bucket, minio, disturb, *, awaits_store=True, finished_shards=1):
        for number, (values, examples) in enumerate(UPDATES):
            upload(bucket, f"{number}.safetensors", values, examples)
        self.clock = Clock(now=0.0)
        self.blockers = []
        self.computed = []
        """The revision and shard of each invocation that could write."""
        self.is_cut_off = False
        self._minio = minio
        self._uploads = bucket.store.content(bucket.name).uploads
        self._disturb = disturb
        self._finished_shards = finished_shards
        round_ = make_round(
            bucket, clock=self.clock, wait=False, tuning=SMALL, awaits_store=awaits_store
        )
        platform = InlinePlatform(bucket.origin, self._invoke)
        self.finished = asyncio.run(self._run(RoundDriver(round_, platform, pauses=NO_PAUSES)))

    def _invoke(self, task, _number):
        if task.shard >= self._finished_shards:
            self._disturb(self, task.revision)
            if self.is_cut_off or any(map(self._minio.fails, self._uploads)):
                raise StoreFailed("503")
        self.computed.append((task.revision, task.shard))

    async def _run(self, driver):
        for _ in range(500):
            if len(self.computed) == self._finished_shards == 2:
                self._disturb(self, 1)
            try:
                step, _ = await driver.step()
            except StoreUnreachable:
                self.clock.now += 30
                continue
            if step.finished:
                await driver.stop()
                return step.finished
            if step.blocker and not step.missing:
                self.blockers.append(step.blocker)
                self.clock.now += step.delay
            elif step.phase is RoundPhase.COMPLETING:
                self.clock.now += 10
            else:
                await driver.wait(step.delay)
        raise AssertionError("the round does not end")

    @property
    def revisions(self):
        return max(revision for revision, _ in self.computed)


def strand(minio, *, revisions=1, seconds=inf):
    def disturb(attempt, revision):
        if attempt.clock.now >= seconds:
            minio.stuck.clear()
        elif revision <= revisions and attempt.revisions == revision:
            minio.strand_open_uploads()

    return disturb


@pytest.mark.parametrize("awaits_store", [True, False])
@pytest.mark.parametrize("finished_shards", [1, 2], ids=["part", "Complete"])
def test_stuck_output_is_replaced(store, bucket, minio, awaits_store, finished_shards):
    def disturb(attempt, revision):
        if not minio.stuck:
            minio.strand_open_uploads()

    attempt = Run(
        bucket, minio, disturb, awaits_store=awaits_store, finished_shards=finished_shards
    )
    assert_mean(bucket, UPDATES)
    assert attempt.revisions == 2
    assert store.content(bucket.name).uploads == {}
    assert all(OUTPUT in message for _, message in attempt.blockers)


@pytest.mark.parametrize("finished_shards", [1, 2], ids=["part", "Complete"])
def test_outage_costs_no_finished_shard(bucket, minio, finished_shards):
    def disturb(attempt, _revision):
        minio.is_outage = attempt.clock.now < 1000

    attempt = Run(bucket, minio, disturb, finished_shards=finished_shards)
    assert_mean(bucket, UPDATES)
    assert attempt.clock.now >= 1000
    assert attempt.computed == [(1, 0), (1, 1)]


def test_parts_that_an_outage_hides_are_not_computed_again(store, bucket, minio, platform):
    patch_kit.fill(bucket)
    round_ = make_round(bucket, wait=False, spec=patch_kit.patch_spec())
    list_parts = bucket.list_parts
    pauses = []

    def begin_outage(operation, key):
        if (operation, key) == ("put_new", round_.context.keys.outcome(1)):
            minio.is_outage = True

    async def sleep(seconds):
        pauses.append(seconds)
        minio.is_outage = len(pauses) < 5

    store.after = begin_outage
    bucket.list_parts = lambda *upload: {} if minio.is_outage else list_parts(*upload)
    assert run(round_, platform, sleep=sleep).succeeded
    assert len(pauses) == 5
    shards = [task.shard for task in platform.tasks]
    assert len(shards) == len(set(shards))


def test_functions_that_are_cut_off_cost_no_finished_shard(bucket, minio):
    def disturb(attempt, _revision):
        attempt.is_cut_off = attempt.clock.now < 1000

    assert Run(bucket, minio, disturb).computed == [(1, 0), (1, 1)]
    assert_mean(bucket, UPDATES)


def test_restart_of_a_server_costs_no_finished_shard(bucket, minio):
    attempt = Run(bucket, minio, strand(minio, seconds=PATIENCE_SECONDS))
    assert attempt.blockers
    assert attempt.computed == [(1, 0), (1, 1)]


@pytest.mark.parametrize(
    ("awaits_store", "reason"), [(True, Reason.SUCCEEDED), (False, Reason.UPLOAD_LOST)]
)
def test_uploads_are_replaced_only_twice(bucket, minio, awaits_store, reason):
    attempt = Run(
        bucket, minio, strand(minio, revisions=9, seconds=2000), awaits_store=awaits_store
    )
    assert (attempt.finished.reason, attempt.revisions) == (reason, 3)
    message = attempt.blockers[-1][1] if awaits_store else attempt.finished.message
    assert "servers" in message


def test_deleted_round_aborts_an_upload_that_no_listing_shows(store, bucket, minio):
    for name in "ab":
        upload(bucket, f"{name}.safetensors", tensors(0))
    round_ = make_round(bucket, wait=False)
    round_.reconcile(Calls())
    (planned,) = bucket.list_uploads(OUTPUT)
    minio.unlisted.add(planned)
    while not round_.reconcile(Calls(), Intent.DELETE).finished:
        pass
    assert store.content(bucket.name).uploads == {}


def test_overdue_round_makes_no_request_for_a_member(store, bucket):
    clock = Clock()
    wanted = spec(members=[{"name": "a"}, {"name": "b"}], updates_minCount=2)
    round_ = make_round(bucket, clock=clock, spec=wanted, awaits_store=True, keeps_deadline=True)
    clock.now = round_.reconcile(Calls()).deadline
    keys = []
    store.before = lambda _operation, key: keys.append(key)
    round_.reconcile(Calls())
    assert round_.reconcile(Calls()).finished.reason is Reason.QUORUM_NOT_MET
    assert f"{PREFIX}b.safetensors" not in keys

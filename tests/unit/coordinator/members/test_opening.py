"""What opening a round costs: round trips, threads and connections."""

import gc
import threading
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import pytest
from support.access_world import World, large, series
from support.memory_store import MemoryStore
from support.stepped_series import update_key

from gradsharding._coordinator.members.concurrency import Concurrency
from gradsharding._coordinator.members.documents import concurrently
from gradsharding.errors import StoreRefused, StoreUnreachable

KEY = update_key(2, "north")
PATIENCE = 30


@pytest.fixture
def world():
    gc.collect()  # earlier tests' buckets may still count as having many connections
    with MemoryStore() as store:
        yield World(store)


def open_first_round(world, names=("north",)):
    invitations = [world.invite(name, series(names)) for name in names]
    keeper = world.keeper(names)
    keeper.announce(large(1))
    return keeper, invitations


def test_forty_members_are_served_together_in_four_round_trips(world):
    names = [f"site-{index}" for index in range(40)]
    keeper, invitations = open_first_round(world, names)
    together = threading.Barrier(len(names), timeout=PATIENCE)
    operations = Counter()

    def before(operation, key):
        if "site-" in key:
            together.wait()
            with world.store.lock:
                operations[operation] += 1

    world.store.before = before
    keeper.announce(large(2))
    assert operations == dict.fromkeys(
        ("list_uploads", "abort_upload", "create_upload", "put_over"), len(names)
    )
    world.assert_uploads_are_those_of(*invitations)


def test_stray_of_another_process_is_aborted_when_its_round_ends(world):
    keeper, invitations = open_first_round(world)
    world.bucket.create_upload(KEY)
    keeper.announce(large(2))
    keeper.announce(large(3))
    world.assert_uploads_are_those_of(*invitations)


def test_stray_of_a_crashed_runner_is_aborted_at_once(world):
    _, invitations = open_first_round(world)
    world.bucket.create_upload(KEY)
    world.keeper(["north"]).announce(large(2))
    world.assert_uploads_are_those_of(*invitations)


@pytest.mark.parametrize(("hook", "failing"), [("after", "create_upload"), ("before", "put_over")])
def test_stray_of_a_failed_attempt_is_aborted_at_once(world, hook, failing):
    def fail(operation, _key):
        if operation == failing:
            raise StoreUnreachable("no connection")

    keeper, invitations = open_first_round(world)
    setattr(world.store, hook, fail)
    with pytest.raises(StoreUnreachable):
        keeper.announce(large(2))
    setattr(world.store, hook, lambda *_: None)
    keeper.announce(large(2))
    world.assert_uploads_are_those_of(*invitations)


def test_no_upload_starts_after_the_permission_to_list_is_withdrawn(world):
    def refuse(operation, _key):
        if operation == "list_uploads":
            raise StoreRefused("denied", "AccessDenied")

    keeper, (invitation,) = open_first_round(world)
    world.store.before = refuse
    keeper.announce(large(2, model=replace(large(2).model, bytes=48 << 20)))
    assert world.read(invitation).urls.updates[0].multipart is None


def test_300_series_that_open_together_share_the_threads(world):
    concurrency = Concurrency()
    buckets = [world.store.bucket("federation") for _ in range(300)]
    with ExitStack() as stack:
        threads = [stack.enter_context(concurrency.share(1000, bucket)) for bucket in buckets]
    assert (threads[0], min(threads), sum(threads)) == (64, 4, 1856)
    with concurrency.share(1000, buckets[0]) as alone:
        assert alone == 64


def test_few_buckets_ever_get_many_connections(world):
    def threads(bucket, members=1000):
        with concurrency.share(members, bucket) as count:
            return count

    concurrency = Concurrency()
    new_bucket = partial(world.store.bucket, "federation")
    small = [new_bucket() for _ in range(300)]
    assert {threads(bucket, 16) for bucket in small} == {16}
    buckets = [new_bucket() for _ in range(300)]
    assert Counter(map(threads, buckets)) == {64: 16, 16: 284}
    del buckets[0]
    assert threads(buckets[-1]) == 64


def test_hanging_store_leaves_another_series_its_threads(world):
    recovered = threading.Event()
    started = threading.Semaphore(0)

    def hang(_member):
        started.release()
        recovered.wait()

    slow_bucket = world.store.bucket("slow")
    slow = threading.Thread(target=concurrently, args=(hang, range(1000), slow_bucket))
    slow.start()
    try:
        assert all(started.acquire(timeout=PATIENCE) for _ in range(64))
        together = threading.Barrier(64, timeout=PATIENCE)
        arrivals = concurrently(lambda _member: together.wait(), range(64), world.bucket)
        assert sorted(arrivals) == list(range(64))
    finally:
        recovered.set()
        slow.join()

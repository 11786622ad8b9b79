"""Late writes of abandoned invocations are removed within an hour; nothing else is touched."""

import asyncio
import dataclasses
import gc
import http.client
import threading
import weakref
from urllib.parse import urlsplit

import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import (
    OUTPUT,
    Clock,
    keys_under,
    make_round,
    manifest,
    run,
    spec,
    tensors,
    upload,
)

from gradsharding._coordinator.execution.task_builder import MARGIN_SECONDS
from gradsharding._coordinator.platforms.base import FunctionFailed
from gradsharding._coordinator.platforms.knative.service import PodSettings
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase
from gradsharding.api.platforms import PLATFORMS
from gradsharding.errors import RoundFailed, StoreUnreachable
from gradsharding.errors.reason import Reason
from gradsharding.kube.rounds.late_writes import AFTER_SECONDS, WITHIN_SECONDS, LateWrites
from gradsharding.kube.rounds.reconciler import RoundReconciler
from gradsharding.kube.rounds.status import RoundObservation, project
from gradsharding.kube.rounds.write_guard import UNTOUCHED
from gradsharding.kube.runtime.driver_factory import DriverFactory
from gradsharding.kube.runtime.metrics import Metrics
from gradsharding.kube.runtime.settings import Settings
from gradsharding.kube.runtime.timing import OperatorTiming

START = 1_800_000_000.0
SCRATCH = f"{OUTPUT}.round/uid-1/"
HOUR = 3600.0
TIMING = OperatorTiming(late_retry=300.0)


@pytest.fixture
def store():
    with MemoryStore() as made:
        yield made


@pytest.fixture
def bucket(store):
    return store.bucket("federation")


class World:
    """An operator with one store and a simulated clock."""

    def __init__(self, bucket):
        self.bucket_, self.now, self.lists, self.away = bucket, START, [], False
        self.factory = DriverFactory(
            Settings(PodSettings("image"), ("store.test",), ambient_credentials=True),
            secrets=None,
            api_servers=set(),
            bucket=self.bucket,
            platform=lambda *_: InlinePlatform(bucket.origin),
            resolve=lambda host: [],
            check_store=lambda bucket, prefix: None,
            ambient=lambda: None,
            clock=self.clock,
        )
        self.restarted()

    def clock(self):
        return self.now

    def reconciler(self, body):
        return RoundReconciler(body, self.factory, Metrics(), lambda *_: None, TIMING)

    def bucket(self, spec, name, keys, ca, check_host):
        if self.away:
            raise StoreUnreachable("away")
        return self.bucket_

    def note(self, body, reconciler=None):
        self.late.schedule(body, reconciler)

    def after(self, seconds):
        self.now += seconds
        asyncio.run(self.late.clear())

    def restarted(self, timing=TIMING):
        self.late = LateWrites(self.reconciler, self.clock, timing)


def url_put(url):
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=10)
    try:
        connection.request("PUT", f"{parts.path}?{parts.query}", b"late")
        return connection.getresponse().status
    finally:
        connection.close()


def object_of(finished=None, uid="uid-1", now=START, **meta):
    body = manifest()
    body["metadata"] = {
        "namespace": "ns", "name": "test", "uid": uid, "creationTimestamp": "2026-11-01T09:00:00Z", **meta,
    }  # fmt: skip
    if finished is not None:
        body["status"] = project(
            {}, RoundObservation(RoundPhase.ENDING, finished=finished), body["spec"], 1, now
        )
    return body


def ended(bucket, fails=False):
    """Run a round to its end; return the result and the record URLs that its functions got."""
    for i in range(3):
        upload(bucket, f"{i}.safetensors", tensors(i))

    def script(task, number):
        if fails:
            raise FunctionFailed("exit status 1")

    platform = InlinePlatform(bucket.origin, script)
    limit = spec(function_backoffLimit=0)
    finished = run(make_round(bucket, wait=False, spec=limit, clock=Clock(START)), platform)
    assert finished.succeeded is not fails
    return finished, [task.record_url for task in platform.tasks]


def left(bucket):
    return keys_under(bucket, f"{OUTPUT}.round/")


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("fails", [False, True])
def test_late_record_is_removed_within_an_hour(store, bucket, fails, restart):
    finished, urls = ended(bucket, fails)
    kept, world = left(bucket), World(bucket)
    assert kept == ([f"{SCRATCH}1/outcome.json"] if fails else [])
    body = object_of(finished)
    world.note(body)
    assert url_put(urls[0]) == 200
    assert len(left(bucket)) == len(kept) + 1
    if restart:
        world.restarted()
        world.now += 600.0
        world.note(body)  # Kopf reports every finished round at startup
    while world.now < START + HOUR:
        world.after(60.0)
    assert left(bucket) == kept


def test_deleted_round_leaves_nothing(bucket):
    _, urls = ended(bucket)
    world = World(bucket)
    world.note(object_of())
    assert url_put(urls[0]) == 200
    bucket.put(f"{SCRATCH}1/outcome.json", b"{}")
    world.after(AFTER_SECONDS - 1)
    assert left(bucket) != []
    world.after(1.0)
    assert left(bucket) == []


def test_untouched_round_is_not_checked(bucket, caplog):
    caplog.set_level("INFO")
    world = World(bucket)
    world.away = True
    world.note(object_of(annotations={UNTOUCHED: "uid-1"}))
    world.after(AFTER_SECONDS)
    assert caplog.messages == []


def test_missing_bucket_has_no_late_writes(store, caplog):
    caplog.set_level("INFO")
    world = World(store.bucket("missing", create=False))
    world.note(object_of())
    world.after(AFTER_SECONDS)
    assert caplog.messages == []


def test_failing_check_is_logged_once(bucket, caplog):
    caplog.set_level("INFO")
    world = World(bucket)
    world.away = True
    world.note(object_of())
    for _ in range(3):
        world.after(AFTER_SECONDS)
    assert len(caplog.messages) == 1


def test_late_cleanup_works_with_refused_platform(bucket):
    """An operator may restart with a smaller allowlist of Lambda functions."""
    for i in range(3):
        upload(bucket, f"{i}.safetensors", tensors(i))
    make_round(bucket, wait=False).reconcile(Calls())
    assert (len(left(bucket)), len(bucket.list_uploads(OUTPUT))) == (1, 1)

    def refuse(*_):
        raise RoundFailed(Reason.FUNCTION_NOT_ALLOWED, "ask its administrator")

    world = World(bucket)
    world.factory = dataclasses.replace(world.factory, platform=refuse)
    body = object_of()
    done = asyncio.run(world.reconciler(body).step(body, {}))
    assert done.observed.finished.reason == "FunctionNotAllowed"
    world.note(body)
    world.after(AFTER_SECONDS)
    assert (left(bucket), bucket.list_uploads(OUTPUT)) == ([], [])


def test_deletion_works_with_refused_platform(bucket):
    for i in range(3):
        upload(bucket, f"{i}.safetensors", tensors(i))
    make_round(bucket, wait=False).reconcile(Calls())

    def refuse(*_):
        raise RoundFailed(Reason.FUNCTION_NOT_ALLOWED, "ask its administrator")

    world = World(bucket)
    world.factory = dataclasses.replace(world.factory, platform=refuse)
    body = object_of()

    async def delete():
        reconciler = world.reconciler(body)
        while (done := await reconciler.step(body, {}, deleting=True)).observed.finished is None:
            await reconciler.wait(min(done.delay, 0.01))
        return done.observed.finished

    assert asyncio.run(delete()).reason == "Deleted"
    assert (left(bucket), bucket.list_uploads(OUTPUT)) == ([], [])


def test_urls_expire_before_cleanup(store, bucket):
    """Otherwise a removed object could be written again."""
    every = [declared.capabilities for declared in PLATFORMS.values()]
    longest = max(can.timeout_seconds[-1] + can.startup_seconds for can in every) + MARGIN_SECONDS
    assert longest + MARGIN_SECONDS < AFTER_SECONDS < HOUR
    _, urls = ended(bucket)
    signed = store.now()
    store.now = lambda: signed + AFTER_SECONDS
    assert url_put(urls[0]) == 403
    assert left(bucket) == []


def test_cleanup_lists_each_round_once(store, bucket):
    finished, _ = ended(bucket)
    world, operations = World(bucket), []
    world.note(object_of(finished))
    store.before = lambda op, key: operations.append((op, key))
    for _ in range(100):
        world.note(object_of(finished))
        world.after(60.0)
    assert operations == [("list", SCRATCH)]


def test_other_round_with_same_output_is_preserved(bucket):
    finished, _ = ended(bucket)
    world = World(bucket)
    world.note(object_of(finished))
    bucket.delete([OUTPUT, f"{OUTPUT}.manifest.json"])
    other = make_round(bucket, uid="uid-2", wait=False)
    from gradsharding._coordinator.execution.dispatcher import Calls

    other.reconcile(Calls())
    theirs, uploads = left(bucket), bucket.list_uploads(OUTPUT)
    bucket.put(f"{SCRATCH}1/shards/0/1.json", b"late")
    world.after(AFTER_SECONDS)
    assert left(bucket) == theirs != []
    assert bucket.list_uploads(OUTPUT) == uploads != []


def test_unreachable_store_is_retried(bucket):
    finished, urls = ended(bucket)
    world = World(bucket)
    world.note(object_of(finished))
    assert url_put(urls[0]) == 200
    world.away = True
    world.after(AFTER_SECONDS)
    assert left(bucket) != []
    world.away = False
    world.after(299.0)
    assert left(bucket) != []
    world.after(1.0)
    assert left(bucket) == []


async def hang():
    await asyncio.Event().wait()


async def be_cancelled():
    """Simulate Kopf cancelling its tasks."""
    raise asyncio.CancelledError


@pytest.mark.parametrize("poll", [pytest.param(hang, marks=pytest.mark.slow), be_cancelled])
def test_unfinished_cleanup_is_retried_without_blocking(bucket, poll):
    finished, urls = ended(bucket)
    world, cut_off = World(bucket), []
    world.restarted(dataclasses.replace(TIMING, late_timeout=3.0))  # also for the real cleanup

    class Unfinished:
        async def remove_late(self, body, keep_outcomes):
            try:
                await poll()
            finally:
                cut_off.append(world.now)

    world.note(object_of(finished, "unfinished"), Unfinished())
    world.note(object_of(finished))
    assert url_put(urls[0]) == 200
    world.after(AFTER_SECONDS)
    assert left(bucket) == []
    world.after(300.0)
    assert cut_off == [START + AFTER_SECONDS, START + AFTER_SECONDS + 300.0]


def test_unexpected_error_is_raised_after_other_cleanups(bucket):
    finished, urls = ended(bucket)
    world = World(bucket)

    class Broken:
        async def remove_late(self, body, keep_outcomes):
            raise AttributeError("a bug")

    world.note(object_of(finished, "broken"), Broken())
    world.note(object_of(finished))
    assert url_put(urls[0]) == 200
    with pytest.raises(AttributeError, match="a bug"):
        world.after(AFTER_SECONDS)
    assert left(bucket) == []


def test_old_and_incompatible_rounds_are_skipped(store, bucket):
    finished, _ = ended(bucket)
    world, operations = World(bucket), []
    world.note(object_of(finished, "old", START - WITHIN_SECONDS - 1))
    incompatible = dataclasses.replace(finished, succeeded=False, reason="IncompatibleRelease")
    world.note(object_of(incompatible, "foreign"))
    store.before = lambda op, key: operations.append(op)
    world.after(AFTER_SECONDS)
    assert operations == []


def test_finished_round_keeps_only_credentials(bucket):
    """Otherwise headers and connections would stay in memory until the late-write check."""
    finished, _ = ended(bucket)
    body = object_of(finished)
    reconciler = World(bucket).reconciler(body)

    async def run():
        await reconciler.remove_late(body, False)
        kept = weakref.ref(reconciler._driver.round)
        await reconciler.stop()
        reconciler.release()
        # The thread that built the round holds it until it exits, which is after it has responded.
        for thread in threading.enumerate():
            if thread.name == "pass":
                thread.join()
        gc.collect()
        assert kept() is None
        assert await reconciler.remove_late(body, False) == 0

    asyncio.run(run())

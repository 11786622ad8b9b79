"""Replace the product's sources of time, randomness and concurrency while a simulation runs."""

import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from simulation.threads import simulated_threading

from gradsharding._coordinator.execution.dispatcher import Dispatcher
from gradsharding._coordinator.execution.update_urls import UpdateUrls
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.rules import stored
from gradsharding._coordinator.rounds.rules.collecting import Collection
from gradsharding._shared import parallel
from gradsharding._shared.store.wire.connections import Connections
from gradsharding._shared.store.wire.outages import Watch
from gradsharding._site.federation.access import renewal
from gradsharding._site.transport.connection.waiting import PollSchedule
from gradsharding._site.transport.objects import receiving
from gradsharding.api.spec import parse_round

THREADED_MODULES = (
    "_shared.threads",
    "_coordinator.series.stepping.step",
    "_site.federation.secure.entered_round",
    "_site.federation.secure.dropout_notice",
    "_site.federation.access.renewal",
    "_site.federation.status_sender",
)
"""These start threads that wait, or hold a lock during a request."""

FILE_POLL_SECONDS = 2.0
"""Rarer than the product's, to save CPU time."""

REAL_CLOCKS = (time.time, time.monotonic)


def _nothing(*_arguments):
    return None


def _read_second_first(first, second):
    """A round reads its listing and its output at once, so either may reach the store first."""
    return parallel.read_both(second, first)[::-1]


WITHOUT_THREADS = SimpleNamespace(
    Thread=lambda **_: SimpleNamespace(start=_nothing, join=_nothing),
    Event=threading.Event,
    Lock=threading.Lock,
)
"""Stands in for ``threading``, unless the scheduler runs the product's threads."""


@contextmanager
def deterministic(scheduler, network, folder, seed):
    """The threads that remain only compute, or belong to a reducer, which runs as one move."""
    entropy = random.Random(scheduler.random.random())
    real_sleep = time.sleep

    def sleep(seconds):
        if scheduler.is_own_thread:
            scheduler.wait(seconds)
        else:
            real_sleep(seconds)

    parsed = {}

    def parse_once(resource):
        """Save CPU time: every restart and every edit parses the same few rounds again."""
        text = repr(resource)
        if text not in parsed:
            parsed[text] = parse_round(resource)
        return parsed[text]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("time.time", scheduler.wall_clock)
        patch.setattr("time.monotonic", scheduler.monotonic_clock)
        patch.setattr("time.sleep", sleep)
        patch.setattr("random.uniform", entropy.uniform)
        patch.setattr("random.random", entropy.random)
        # A reducer's real threads race until one gives up, so their number of retries varies.
        patch.setattr("gradsharding_reducer.network.s3_client.random", random.Random(0))
        patch.setattr("secrets.token_hex", lambda size: entropy.randbytes(size).hex())
        # A pinned roster would otherwise outlast the world, and the next has the same invitations.
        patch.setenv("XDG_STATE_HOME", folder)
        patch.delenv("AWS_CA_BUNDLE", raising=False)  # slow to load, and no site uses TLS
        patch.setattr("os.fsync", _nothing)
        patch.setattr(receiving, "sync_data", _nothing)
        patch.setattr(parallel._Helper, "try_start", lambda _helper: False)
        patch.setattr(ThreadPoolExecutor, "map", lambda _pool, work, items: map(work, items))
        if seed % 2:
            patch.setattr(stored, "read_both", _read_second_first)
        patch.setattr(renewal, "_keep_renewing", _nothing)  # every poll renews too
        patch.setattr(Watch, "start", _nothing)
        patch.setattr("gradsharding._site.federation.status_sender.threading", WITHOUT_THREADS)
        patch.setattr(Connections, "send", staticmethod(network.send))
        patch.setattr("gradsharding.api.series.parse_round", parse_once)
        yield


@contextmanager
def scheduled_threads(world):
    """Put the product's threads and loops under the scheduler, and let the checks follow them."""
    scheduler = world.scheduler

    def runner():
        return world.runners[scheduler.process.name]

    def attended(method):
        def call(self, *arguments, **options):
            scheduler.actor.owner = self.context.round_store  # shared by a round and its collection
            world.attendance.record_sample(self.context.spec.sample)
            return method(self, *arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for module in THREADED_MODULES:
            patch.setattr(f"gradsharding.{module}.threading", simulated_threading(scheduler))
        _fix_secrets(patch)
        _rebind_clocks(patch, RoundOptions, Dispatcher, UpdateUrls, PollSchedule)
        patch.setattr(Round, "reconcile", attended(Round.reconcile))
        patch.setattr(Collection, "peek", attended(Collection.peek))
        # It races real threads.
        patch.setattr("gradsharding._tools.running.rounds.preflight", _nothing)
        patch.setattr(
            "gradsharding._tools.running.series.SeriesSession", lambda *_, **__: runner().session
        )
        patch.setattr(
            "gradsharding._tools.running.series_loop.SeriesStepper", lambda *_, **__: runner()
        )
        patch.setattr("gradsharding._tools.running.series_loop.POLL_SECONDS", FILE_POLL_SECONDS)
        try:
            yield
        finally:
            scheduler.end_processes()


def _fix_secrets(patch):
    """Repeat the secrets of secure rounds, which a model's ETag depends on."""
    entropy = random.Random(0)

    def generate():
        return X25519PrivateKey.from_private_bytes(entropy.randbytes(32))

    patch.setattr("secrets.token_bytes", entropy.randbytes)
    patch.setattr("secrets.randbelow", entropy.randrange)
    patch.setattr(X25519PrivateKey, "generate", generate)


def _rebind_clocks(patch, *classes):
    """Replace the real clocks that constructors have as default arguments."""

    def virtual(value):
        return getattr(time, value.__name__) if value in REAL_CLOCKS else value

    for constructor in (class_.__init__ for class_ in classes):
        defaults = tuple(map(virtual, constructor.__defaults__ or ()))
        patch.setattr(constructor, "__defaults__", defaults)
        for name, value in (constructor.__kwdefaults__ or {}).items():
            patch.setitem(constructor.__kwdefaults__, name, virtual(value))


@contextmanager
def small_parts():
    """Make invited sites send even a tiny update in a few parts. The store must allow that."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gradsharding._coordinator.members.grants._PARTS_FROM_BYTES", 0)
        patch.setattr("gradsharding._coordinator.members.grants._PARALLEL_FROM_BYTES", 0)
        patch.setattr(
            "gradsharding._coordinator.members.update_urls.part_layout", lambda *_sizes: (128, 8)
        )
        yield


@contextmanager
def observed_maps(wrap):
    """Run ``wrap(work, at_once)`` in place of the function of each map that would use threads."""
    parallel_map = parallel.parallel_map

    def observed(work, items, at_once, **options):
        return parallel_map(wrap(work, at_once), items, at_once, **options)

    def pool_map(pool, work, items):
        return map(wrap(work, pool._max_workers), items)

    product = [module for name, module in sys.modules.items() if name.startswith("gradsharding.")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(parallel._Helper, "try_start", lambda _helper: False)
        patch.setattr(ThreadPoolExecutor, "map", pool_map)
        for module in product:
            if vars(module).get("parallel_map") is parallel_map:
                patch.setattr(module, "parallel_map", observed)
        yield

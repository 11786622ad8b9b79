"""Replace the product's sources of time, randomness and concurrency while a simulation runs."""

import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from gradsharding import parallel
from gradsharding.api.spec import parse_round
from gradsharding.client.objects import receiving
from gradsharding.client.series.access import renewal
from gradsharding.store.wire.connections import Connections
from gradsharding.store.wire.outages import Watch


def _nothing(*_arguments):
    return None


@contextmanager
def deterministic(scheduler, network):
    """The threads that remain only compute, or belong to a reducer, which runs as one move."""
    entropy = random.Random(scheduler.random.random())
    thread = threading.current_thread()
    real_sleep = time.sleep

    def sleep(seconds):
        if threading.current_thread() is thread:
            scheduler.run(seconds)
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
        patch.setattr("time.time", scheduler.clock)
        patch.setattr("time.monotonic", scheduler.clock)
        patch.setattr("time.sleep", sleep)
        patch.setattr("random.uniform", entropy.uniform)
        patch.setattr("secrets.token_hex", lambda size: entropy.randbytes(size).hex())
        patch.delenv("AWS_CA_BUNDLE", raising=False)  # slow to load, and no site uses TLS
        patch.setattr("os.fsync", _nothing)
        patch.setattr(receiving, "sync_data", _nothing)
        patch.setattr(parallel._Helper, "try_start", lambda _helper: False)
        patch.setattr(ThreadPoolExecutor, "map", lambda _pool, work, items: map(work, items))
        patch.setattr(renewal, "_keep_renewing", _nothing)  # every poll renews too
        patch.setattr(Watch, "start", _nothing)
        patch.setattr(Connections, "send", staticmethod(network.send))
        patch.setattr("gradsharding.api.series.parse_round", parse_once)
        yield


@contextmanager
def small_parts():
    """Make invited sites send even a tiny update in a few parts. The store must allow that."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gradsharding.members.grants._PARTS_FROM_BYTES", 0)
        patch.setattr("gradsharding.members.grants._PARALLEL_FROM_BYTES", 0)
        patch.setattr("gradsharding.members.issuing.part_layout", lambda *_sizes: (128, 8))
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
        patch.setattr(ThreadPoolExecutor, "map", pool_map)
        for module in product:
            if module is not parallel and vars(module).get("parallel_map") is parallel_map:
                patch.setattr(module, "parallel_map", observed)
        yield

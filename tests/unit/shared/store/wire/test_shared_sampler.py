"""The buckets of a process share the thread that looks for lagging connections."""

import os
import ssl
import threading
from contextlib import ExitStack

from gradsharding._shared.store.wire.connections import Connections
from gradsharding_reducer.network.watchdog import THREAD_NAME


def test_requests_of_many_buckets_start_at_most_one_thread():
    before = set(threading.enumerate())
    with ExitStack() as requests:
        for _ in range(20):
            connections = Connections(ssl.create_default_context)
            watched = connections.watched("http://store.test", 0, is_upload=False, repeats=0)
            requests.enter_context(watched)
        running = {thread for thread in threading.enumerate() if thread.name == THREAD_NAME}
    assert running
    assert len(running - before) <= 1


def test_forked_process_has_its_own_sampler(monkeypatch):
    connections = Connections(ssl.create_default_context)
    with connections.watched("http://store.test", 0, is_upload=False, repeats=0):
        before = set(threading.enumerate())
        child = os.getpid() + 1
        monkeypatch.setattr(os, "getpid", lambda: child)
        with connections.watched("http://store.test", 0, is_upload=False, repeats=0):
            started = set(threading.enumerate()) - before
    assert THREAD_NAME in {thread.name for thread in started}

"""A site keeps its work while the store is full or read-only."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.scripted_server import refusal, serving
from support.secure_sites import STEPS, Board, eventually, trained

from gradsharding._shared.secure.phases import Phase
from gradsharding._shared.store.wire.error_mapping import WriteFailed, rejection_error
from gradsharding._site.federation.evaluating import seconds_to_store_scores
from gradsharding._site.in_process.participant import Participant, Stopped
from gradsharding._site.transport.connection.waiting import retry_until_reachable
from gradsharding.client import RetryPolicy, Store
from gradsharding.errors import StoreNotWritable, StoreRefused, StoreUnreachable


@pytest.mark.parametrize(
    ("action", "status", "code", "kind"),
    [
        ("write 'k'", 507, "", StoreNotWritable),
        ("write 'k'", 507, "AnyCode", StoreNotWritable),
        ("write 'k'", 403, "QuotaExceeded", StoreNotWritable),
        ("write 'k'", 400, "XMinioAdminBucketQuotaExceeded", StoreNotWritable),
        ("write 'k'", 405, "MethodNotAllowed", StoreNotWritable),
        ("read 'k'", 405, "MethodNotAllowed", StoreRefused),
        ("write 'k'", 403, "AccessDenied", StoreRefused),
    ],
)
def test_rejections_that_a_repair_ends(action, status, code, kind):
    error = rejection_error("http://store.test", "bucket", action, status, code)
    assert type(error) is kind
    assert error.code == (code or f"HTTP{status}")


@pytest.mark.parametrize(("method", "kind"), [("PUT", WriteFailed), ("GET", StoreUnreachable)])
def test_internal_error_of_a_write_suggests_a_full_store(method, kind):
    with serving(lambda _request: refusal("InternalError", 500)) as (endpoint, _):
        store = Store(endpoint, "bucket", "key", "secret", retry_policy=RetryPolicy(tries=1))
        with pytest.raises(StoreUnreachable) as caught:
            store.ask("use 'k'", method, "k")
    assert type(caught.value) is kind


def test_writes_back_off_until_the_repair_or_their_time_limit(monkeypatch):
    slept = []
    told = []
    monkeypatch.setattr(time, "sleep", slept.append)
    monkeypatch.setattr(time, "monotonic", lambda: sum(slept))

    def write():
        if sum(slept) < 90:
            raise StoreNotWritable("it is full")
        return "stored"

    assert retry_until_reachable(write, told.append) == "stored"
    assert slept == [1, 2, 4, 8, 16, 30, 30]
    assert told == ["waiting for the store: it is full"]
    slept.clear()
    with pytest.raises(StoreNotWritable):
        retry_until_reachable(write, told.append, write_seconds=10)
    assert sum(slept) == 10


@pytest.fixture
def board(tmp_path):
    with MemoryStore() as store, closing(Board(store.bucket("federation"), tmp_path)) as board:
        store.before = board.delay_polls
        yield board


def reject_writes(board, count):
    """Reject the sites' next writes. Returns the rejections that are still to come."""
    rejections = [refusal("XMinioStorageFull", 507)] * count

    def intercept(method):
        return rejections.pop() if method == "PUT" and rejections else None

    board.bucket.store.intercept = intercept
    return rejections


def test_secure_sites_repeat_their_messages_even_while_they_train(board):
    rejections = reject_writes(board, 4)
    for name in STEPS:
        board.fetch(name)
    board.run(until=Phase.UPDATE)
    assert not rejections
    uploads = [board.upload(name) for name in STEPS]
    board.messages()
    rejections = reject_writes(board, 4)
    board.run()
    assert not rejections
    assert all(upload.result().bytes_sent for upload in uploads)
    np.testing.assert_allclose(board.mean(), (0.125 + 3 * 0.25 - 0.5 + 1) / 6, atol=1e-6)


@pytest.fixture
def participant(board):
    """The store's side of a ``training.Site``, with a trained update that the round waits for."""
    site = Participant(board.site("a"), is_secure=True, shares_metrics=False, awaits_file=False)
    with closing(site):
        safetensors.numpy.save_file(trained("a"), site.fetch().update, {"num_examples": "5"})
        board.join("bcd")
        board.run(until=Phase.UPDATE)
        board.messages("bcd")
        yield site


def test_training_site_delivers_after_the_repair(board, participant):
    rejections = reject_writes(board, 1)
    with ThreadPoolExecutor(1) as pool:
        upload = pool.submit(participant.upload, 5, None)
        board.run()
        assert upload.result()
    assert not rejections
    assert "a" in board.transcript.survivors


def test_waiting_training_site_can_be_stopped(board, participant):
    rejections = reject_writes(board, 100)
    with ThreadPoolExecutor(1) as pool:
        upload = pool.submit(participant.upload, 5, None)
        eventually(lambda: len(rejections) < 100)
        participant.stop()
        assert isinstance(upload.exception(), Stopped)


def test_scores_wait_only_for_a_small_share_of_a_trainers_round(board):
    pointer = replace(board.pointer, evaluation_seconds=300, deadline=time.time() + 1000)
    assert seconds_to_store_scores(pointer, is_evaluator=True) == 300
    assert 90 < seconds_to_store_scores(pointer, is_evaluator=False) <= 100

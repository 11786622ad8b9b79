"""A site that sits out a round says so, and one that is still in it does not."""

import gc
import json
import sys
import threading
import uuid
from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import numpy as np
import pytest
from support.memory_store import MemoryStore
from support.secure_sites import BASE, STEPS, Board, eventually

from gradsharding._shared.documents.invitation import parse_access
from gradsharding._shared.documents.urls import UpdateUrls
from gradsharding._shared.secure.phases import Phase, notice_key
from gradsharding._site.model_files.masking import ValueOutOfRange
from gradsharding.cli import main
from gradsharding.cli.exits import FAILED
from gradsharding.errors import ResourceError


class NoticeBoard(Board):
    """A series whose runner signs URLs for notices. That of the ``board`` fixture does not."""

    def _grant(self, name, now):
        super()._grant(name, now)
        access_key = f"access/{name}/token.json"
        document = parse_access(self.bucket.get(access_key), access_key)
        key = notice_key(now.prefix, name)
        url = self.bucket.presign_put(key, timedelta(hours=1))
        updates = (*document.urls.updates, UpdateUrls(None, self.bucket.name, key, url, None))
        document = replace(document, urls=replace(document.urls, updates=updates))
        self.bucket.put(access_key, document.to_json())


@pytest.fixture
def series(tmp_path):
    with MemoryStore() as store, closing(NoticeBoard(store.bucket("s"), tmp_path)) as board:
        store.before = board.delay_polls
        yield board


def await_notice(board, name):
    notice = eventually(lambda: board.bucket.get(notice_key(board.prefix, name)))
    board.transcript.check_notice(name, notice)


def notices(board):
    """List all notices, once none is being sent."""
    eventually(lambda: all(thread.name != "secure-notice" for thread in threading.enumerate()))
    return [info.key for info in board.bucket.list(board.root) if "/notices/" in info.key]


@pytest.mark.parametrize("version", [1, 2])
def test_site_that_restarts_after_the_key_exchange_sends_a_notice(series, version):
    if version == 2:
        series.roster = replace(series.roster, model_digest="ab" * 32)
        series.start(1)
    for name in STEPS:
        series.wait(name)
    series.publish()
    series.site("d")
    with pytest.raises(TimeoutError):
        series.wait("d")
    await_notice(series, "d")


@pytest.mark.parametrize("value", [np.nan, 9])
def test_site_that_cannot_mask_sends_a_notice_and_no_update(series, value):
    series.join("abc")
    series.fetch("d")
    upload = series.upload("d", {"w": BASE["w"] + value})
    series.run(until=Phase.UPDATE)
    with pytest.raises(ValueOutOfRange):
        upload.result(30)
    await_notice(series, "d")
    assert series.written("d") == [Phase.KEYS, Phase.SHARES]


def test_site_that_refuses_the_model_sends_a_notice(series):
    series.roster = replace(series.roster, model_digest="ab" * 32)
    series.start(1)
    with pytest.raises(ResourceError, match="modelDigest"):
        series.fetch("d")
    await_notice(series, "d")


def test_join_sends_a_notice_before_it_exits_for_a_failed_trainer(series):
    invitation = series.folder / "d.json"
    invitation.write_text(json.dumps(series.invitation("d").to_document()))
    secure = ["--identity", str(series.folder / "d.key"), "--roster", series.roster.fingerprint]
    trainer = ["--exec", f'"{sys.executable}" -Sc "raise SystemExit(3)"', "--retries", "0"]
    folder = ["--dir", str(series.folder / "d")]
    assert main(["join", "--urls", str(invitation), *secure, *trainer, *folder]) == FAILED
    series.transcript.check_notice("d", series.bucket.get(notice_key(series.prefix, "d")))


def test_leaving_does_not_wait_for_the_store_and_sends_once(series):
    writes = []
    responds = threading.Event()

    def hold(_operation, key):
        if "/notices/" in key:
            writes.append(key)
            assert responds.wait(30)

    series.wait("d")
    series.bucket.store.before = hold
    series.sites["d"].leave_round()
    eventually(lambda: writes)
    series.sites["d"].leave_round()
    responds.set()
    assert notices(series) == writes == [notice_key(series.prefix, "d")]


def test_site_with_credentials_sends_a_notice_when_it_is_closed(embedded, tmp_path):
    bucket, store = embedded
    with closing(Board(bucket, tmp_path, store, f"{uuid.uuid4().hex}/")) as board:
        board.wait("d")
        board.sites["d"].close()
        board.transcript.check_notice("d", bucket.get(notice_key(board.prefix, "d")))


def test_site_leaves_quietly_if_its_runner_signs_no_url_for_notices(board):
    board.wait("d")
    board.sites["d"].leave_round()
    assert notices(board) == []
    board.start(2)
    assert board.wait("d").round == 2
    assert board.told == []


def test_site_that_has_completed_the_round_sends_no_notice(series):
    series.join()
    series.run()
    for name in STEPS:
        series.uploads[name].result(30)
        series.sites[name].close()
    assert notices(series) == []


def test_no_notice_is_left_in_a_round_that_is_over(embedded, tmp_path):
    bucket, store = embedded
    with closing(Board(bucket, tmp_path, store, f"{uuid.uuid4().hex}/")) as board:
        board.wait("d")
        board.start(2)
        board.sites["d"].leave_round()
        assert notices(board) == []


def test_garbage_collection_sends_no_notice(series):
    series.wait("d")
    del series.sites["d"]
    gc.collect()
    assert notices(series) == []

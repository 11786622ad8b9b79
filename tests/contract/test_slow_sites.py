"""Late updates and evaluation on a store that checks signatures as AWS S3 does."""

import time
from datetime import timedelta

import pytest
from support.cli_runner import CliRunner
from support.memory_store import MemoryStore
from support.slow_site_scenario import CHANGES, SlowSiteScenario
from support.slow_site_series import LateSeries
from support.stepped_series import POINTER

from gradsharding._shared.documents.evaluation import Evaluation, evaluation_key
from gradsharding._shared.documents.urls import UpdateUrls, UrlSet
from gradsharding._site.federation.evaluating import send_evaluation
from gradsharding._site.transport.connection.url_access import UrlAccess
from gradsharding.api.pointer import Pointer
from gradsharding.errors import StoreRefused


@pytest.fixture
def pointer(tmp_path):
    with MemoryStore() as store:
        series = LateSeries(store.bucket("federation"), tmp_path)
        return Pointer.from_json(series.bucket.get(POINTER), POINTER)


def send(bucket, pointer, query=""):
    """Send an evaluation of member ``a``, with ``query`` appended to its URL."""
    key = evaluation_key(pointer.evaluation, "a")
    url = bucket.presign_put(key, timedelta(hours=1)) + query
    write = UpdateUrls(None, bucket.name, key, url, None)
    access = UrlAccess(UrlSet("a", int(time.time()) + 3600, None, None, (), (write,)), bucket.name)
    return send_evaluation(access, pointer, "a", {"accuracy": 0.5}, None, pytest.fail)


def test_evaluation_is_stored_through_a_presigned_url(desk, pointer):
    assert send(desk.bucket, pointer)
    stored = desk.bucket.get(evaluation_key(pointer.evaluation, "a"))
    assert Evaluation.from_json(stored).metrics == {"accuracy": 0.5}


def test_denied_evaluation_is_not_mistaken_for_a_withdrawn_url(pointer):
    with MemoryStore() as store, pytest.raises(StoreRefused, match=r"0/a\.json") as refusal:
        send(store.bucket("federation"), pointer, query="damaged")
    assert refusal.value.code == "AccessDenied"


@pytest.mark.soak
def test_late_update_counts_once_and_final_model_wins(desk):
    runner = CliRunner(desk, CHANGES)
    try:
        SlowSiteScenario(runner, desk.bucket, desk.folder, desk.environment(), deadline=20).run()
    finally:
        runner.kill()

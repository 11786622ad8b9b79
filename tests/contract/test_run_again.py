"""Clients of a retried round: late ones upload, and unusable updates are replaced."""

import json
import threading
from datetime import timedelta

import numpy as np
import pytest
import safetensors.numpy
from support.real_series import POINTER, federation, put_pointer, write
from support.server_step_rounds import put

from gradsharding._shared.documents.urls import ObjectLocation
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.api.pointer import SeriesState
from gradsharding.client import Federation, Store, TooLate

pytestmark = pytest.mark.timeout(180)

SOON = {"timeout_seconds": 0.1, "poll_seconds": 0.05}


def with_urls(desk, client):
    """Create a client with URLs for rounds 1 and 4 instead of credentials."""
    plan = UrlRequest(
        updates=[(n, desk.name, f"digits/{n}/updates/") for n in (1, 4)],
        models=[ObjectLocation(desk.name, "digits/0.safetensors")],
        pointer=ObjectLocation(desk.name, POINTER),
    )
    store = Store(desk.store.endpoint, desk.name, desk.store.access_key, desk.store.secret_key)
    return Federation(urls=Issuer(store, timedelta(hours=1)).issue(client, plan))


@pytest.fixture(params=[federation, with_urls], ids=["keys", "urls"])
def new_client(request, desk):
    """Return a factory for clients."""
    return lambda client="c": request.param(desk, client)


def values(number):
    return {"w": np.full(3, number, np.float32)}


def test_late_client_uploads_when_round_is_retried(desk, new_client):
    put_pointer(desk)
    member = new_client()
    assert member.wait(**SOON).round == 4
    put_pointer(desk, state=SeriesState.AGGREGATING)
    with pytest.raises(TooLate):
        member.upload(values(1), num_examples=1)
    with pytest.raises(TimeoutError, match="round 4 is Aggregating"):
        member.wait(**SOON)
    put_pointer(desk)
    assert member.wait(**SOON).round == 4
    member.upload(values(1), num_examples=1)
    with pytest.raises(TimeoutError, match="round 4 is Collecting"):
        member.wait(**SOON)


@pytest.mark.parametrize("restarted", [False, True])
def test_unusable_update_is_replaced(desk, new_client, restarted):
    put_pointer(desk)
    member = new_client()
    member.wait(**SOON)
    bad = member.upload(values(np.nan), num_examples=1)
    put_pointer(desk, deadline=9.0)
    with pytest.raises(TimeoutError):
        member.wait(**SOON)
    put_pointer(desk, unusable=(bad.etag,))
    member = new_client() if restarted else member
    assert member.wait(**SOON).round == 4
    good = member.upload(values(2), num_examples=1)
    assert desk.bucket.stat(good.key).etag == good.etag != bad.etag
    for one in (member, new_client()):
        with pytest.raises(TimeoutError):
            one.wait(**SOON)


def test_identical_replacement_is_sent_only_once(desk, new_client):
    put_pointer(desk)
    member = new_client()
    bad = member.upload(values(np.nan), num_examples=1)
    put_pointer(desk, unusable=(bad.etag,))
    member.wait(**SOON)
    member.upload(values(np.nan), num_examples=1)
    put_pointer(desk, unusable=(bad.etag,), deadline=9.0)
    with pytest.raises(TimeoutError):
        member.wait(**SOON)


def test_failed_round_succeeds_with_replaced_update(desk, new_client):
    put(desk.bucket, "digits/0.safetensors", {"w": ("F32", np.zeros(3, np.float32))})
    file = write(desk, rounds=1, onRoundFailure="Retry", retries=1)
    document = json.loads(file.read_text())
    template = document["spec"]["template"]
    template["updates"] |= {"minCount": 2, "maxCount": 2}
    template["aggregation"] = {"invalidUpdatePolicy": "Fail"}
    del template["output"]["statePrefix"]
    file.write_text(json.dumps(document))
    sent = {"steady": [], "careless": []}

    def take_part(client):
        member = new_client(client)
        while not (now := member.wait(timeout_seconds=100, poll_seconds=0.1)).has_ended:
            spoilt = client == "careless" and not sent[client]
            sent[client].append(now.round)
            member.upload(values(np.nan if spoilt else 2), num_examples=1)

    threads = [threading.Thread(target=take_part, args=(client,), daemon=True) for client in sent]
    for thread in threads:
        thread.start()
    status, out, err = desk.call("run", str(file), "--json")
    assert status == 0, err
    assert [row["reason"] for row in json.loads(out)["rounds"]] == ["InvalidUpdate", "Succeeded"]
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()
    assert sent == {"steady": [1], "careless": [1, 1]}
    made = safetensors.numpy.load(desk.bucket.get("digits/1.safetensors"))["w"]
    assert made.tolist() == [2, 2, 2]

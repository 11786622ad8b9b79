"""A site names the mistakes that only it can see, and is quiet about honest training."""

import numpy as np
import pytest
import safetensors.numpy
from support.invited_series import InvitedSeries
from support.memory_store import MemoryStore
from support.stepped_series import initial_tensors, model_key, noise, update_key

from gradsharding._shared.documents.invitation import Receipt
from gradsharding._site.model_files.deltas import NonFiniteDelta
from gradsharding.api.series import parse_series
from gradsharding.client import Federation, load
from gradsharding.errors import StoreUnreachable

KINDS = {
    "plain": {"compression": None},
    "compressed": {"compression": "Int8"},
    "late": {"compression": None, "lateUpdates": {"maxStaleness": 1}},
}


@pytest.fixture(params=KINDS)
def series(request, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with MemoryStore() as store, InvitedSeries(store.bucket("federation"), tmp_path) as series:
        series.resource["spec"] |= KINDS[request.param] | {"members": [{"name": "a"}]}
        series.spec = parse_series(series.resource)
        series.publish()
        yield series


def trained(seed):
    tensors = initial_tensors()
    return tensors | {"w": tensors["w"] + noise(seed)}


def enter(series, client):
    client.wait(timeout_seconds=0, tell=series.messages.append)
    return client


def other_machine(series):
    return enter(series, Federation(urls=series.file, state_dir=series.folder / "other"))


def used_and_left_out(series, client):
    series.close(others=0)
    counts = enter(series, client).participation
    return counts.used, counts.left_out


@pytest.mark.parametrize("has_receipt", [False, True])
def test_second_update_for_a_round_is_reported_and_not_counted(series, has_receipt):
    first = series.client().upload(trained(1), num_examples=1)
    if has_receipt:
        series.receipts = (Receipt(1, first.etag),)
        series.renew()
    with other_machine(series) as client:
        client.upload(trained(2), num_examples=1)
        assert series.bucket.stat(update_key(1)).etag == first.etag
        assert used_and_left_out(series, client) == (0, 1)
        client.upload(trained(3), num_examples=1)
        assert used_and_left_out(series, client) == (1, 1)
    [message] = series.messages
    assert message.startswith("warning: round 1 already has an update from a")


def test_second_update_with_the_same_bytes_is_counted(series):
    series.client().upload(trained(1), num_examples=1)
    with other_machine(series) as client:
        client.upload(trained(1), num_examples=1)
        assert used_and_left_out(series, client) == (1, 0)


@pytest.mark.parametrize("outlasts_retries", [False, True])
def test_retry_after_a_lost_response_is_quiet(series, monkeypatch, outlasts_retries):
    monkeypatch.setattr("time.sleep", lambda _seconds: None)
    store = series.bucket.store
    lost = []

    def lose_response(operation, key):
        if (operation, key) == ("http PUT", update_key(1)) and (outlasts_retries or not lost):
            lost.append(key)
            raise ConnectionError

    client = enter(series, series.client())
    store.after = lose_response
    if outlasts_retries:
        with pytest.raises(StoreUnreachable):
            client.upload(trained(1), num_examples=1)
        store.after = lambda _operation, _key: None
    assert client.upload(trained(1), num_examples=1).bytes_sent == 0
    assert used_and_left_out(series, client) == (1, 0)
    assert series.messages == []


@pytest.mark.parametrize("has_md5", [True, False], ids=["one PUT", "parts"])
def test_reused_update_is_not_counted_if_the_round_has_other_bytes(series, has_md5):
    series.client().upload(trained(1), num_examples=1)
    with other_machine(series) as client:
        client.participation.attempted_round = 1  # as when join reuses an update
        client.upload(trained(2), num_examples=1)
        if not has_md5:
            client.participation.refused = client.participation.refused._replace(etag="")
        assert used_and_left_out(series, client) == (0, 0)
        assert client.participation.unknown == 1


def take_part(series, train, rounds=3):
    """Upload what ``train`` makes of each round's ``w``, and return the site's messages."""
    client = series.client()
    for number in range(1, rounds + 1):
        series.download(client)
        tensors = load(series.model)
        update = tensors | {"w": train(tensors["w"], number).astype(np.float32)}
        client.upload(update, num_examples=1)
        if number < rounds:
            series.close(others=0)
    return series.messages


def start_from(series, weights):
    series.bucket.put(model_key(0), safetensors.numpy.save(initial_tensors() | {"w": weights}))
    series.publish()


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_value_that_is_not_finite_is_named_once(series, value):
    def train(weights, _number):
        weights = weights.copy()
        weights[-1, -1] = value
        return weights

    if series.spec.takes_marked_deltas:
        with pytest.raises(NonFiniteDelta, match="'w'"):
            take_part(series, train, rounds=1)
        assert series.messages == []
    else:
        [message] = take_part(series, train, rounds=1)
        assert "in 'w', this site's update has a value that is not finite" in message


HONEST = {
    "small steps": (1, lambda weights, number: weights + noise(number)),
    "steps as large as the model": (1, lambda weights, number: weights + noise(number, 1)),
    "tiny initial values": (1e-4, lambda weights, number: weights + noise(number, 1)),
    "prices from zeros": (0, lambda weights, number: weights + noise(number, 1e8 / number)),
    "gradients": (1, lambda _weights, number: noise(10 + number, 1)),
    "centers that recur": (1, lambda _weights, number: noise(1 + number % 2, 1)),
    "large sums": (1, lambda _weights, number: noise(number, 1e10)),
}


@pytest.mark.parametrize("case", HONEST)
def test_honest_training_is_quiet(series, case):
    scale, train = HONEST[case]
    start_from(series, noise(0, scale))
    assert take_part(series, train) == []

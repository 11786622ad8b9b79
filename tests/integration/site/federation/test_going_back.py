"""What a site does when the pointer says that the series has gone back."""

import json

import pytest
from support.memory_store import MemoryStore
from support.slow_site_series import LateSeries
from support.stepped_series import POINTER, noise, update_key

from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.client import TooLate, load
from gradsharding.errors import ResourceError


@pytest.fixture
def late(tmp_path):
    with MemoryStore() as store, LateSeries(store.bucket("federation"), tmp_path) as series:
        yield series


def is_reset(series, client):
    series.download(client)
    return client.assignment.reset_state


@pytest.mark.parametrize("is_restarted", [False, True])
def test_trainer_is_reset_until_it_has_finished_a_training(compressed, is_restarted):
    series = compressed()
    first = series.client()
    site = series.client if is_restarted else lambda: first
    series.train(first, noise(1))
    series.close()
    assert not is_reset(series, site())

    series.go_back(None)
    series.close()  # the site misses the round of the restart
    assert is_reset(series, site())
    series.close()  # its trainer is stopped in this one
    assert is_reset(series, site())
    series.train(site(), noise(2))
    series.close()
    assert not is_reset(series, site())

    series.go_back(3)
    assert is_reset(series, site())


def test_training_from_before_the_restart_does_not_count_as_a_reset(compressed):
    series = compressed()
    client = series.client()
    series.download(client)
    series.go_back(None)
    with pytest.raises(TooLate):
        client.upload(series.model, num_examples=1)
    assert is_reset(series, client)


def test_series_that_is_created_again_may_restart_at_the_same_round(compressed):
    series = compressed()
    series.go_back(None)
    series.train(series.client(), 0)
    series.round = 1
    series.publish(restart_round=None)
    series.train(series.client(), 0)
    series.bucket.delete([update_key(2)])
    series.go_back(None)
    assert is_reset(series, series.client())


def test_late_update_is_not_sent_across_a_restart(late):
    client = late.client()
    late.download(client)
    late.go_back(None)
    with pytest.raises(TooLate):
        client.upload(load(late.model), num_examples=1)
    assert late.bucket.stat(update_key(1)) is None


@pytest.mark.parametrize("is_restarted", [False, True])
def test_late_update_is_not_awaited_across_a_restart(late, is_restarted):
    client = late.client()
    late.download(client)
    tensors = load(late.model)
    client.upload({**tensors, "w": tensors["w"] + 1}, num_examples=1)
    late.go_back(None)
    if is_restarted:
        client.close()
        client = late.client()
    assert client.wait(timeout_seconds=0, tell=late.messages.append).round == 2
    assert ["went back" in message for message in late.messages] == [True]


def test_finished_series_that_goes_back_gives_the_remaining_model(compressed):
    series = compressed()
    client = series.client()
    series.train(client, noise(1))
    series.close()
    series.finish()
    series.download(client)
    discarded = series.model.read_bytes()

    series.before = 1
    series.publish(SeriesState.FINISHED, restart_round=3)
    assert not is_reset(series, client)
    assert series.model.read_bytes() != discarded


@pytest.mark.parametrize("value", [-1, "3", 2.5, True])
def test_invalid_restart_round_is_rejected(compressed, value):
    document = json.loads(compressed().bucket.get(POINTER)) | {"restart_round": value}
    with pytest.raises(ResourceError, match="restart_round"):
        Pointer.from_json(json.dumps(document).encode(), "here")

"""The real operator takes a series back, finishes it early, and keeps its deadline."""

import pytest
from support.operator_series import FEDAVG, Training
from support.round_kit import document, keys_under
from support.series_kit import fill, send_loss, series

from gradsharding.api.pointer import SeriesState

FIRST = "digits/1/model.safetensors"


@pytest.fixture
def training(world):
    return Training(world)


def until_collecting(training, number):
    training.until_round(number, "Collecting")
    training.world.cluster.wait(lambda: training.pointer().collects(number), "the pointer")
    return training.pointer()


def test_open_round_is_abandoned_and_a_lost_state_starts_from_zeros(world, training):
    fill(world.bucket, rounds=[1, 2, 4])
    spec = series()["spec"]
    template = spec["template"] | {"store": FEDAVG["store"]}
    training.apply(rounds=4, template=template, initialModel=spec["initialModel"])
    world.operator()
    until_collecting(training, 3)
    world.bucket.delete(keys_under(world.bucket, "digits/1/state/"))
    training.patch(discardedRounds=[2])
    training.until("Finished")

    status = training.get()["status"]
    assert (status["succeeded"], status["discarded"], status["lastSuccess"]) == (2, 2, 4)
    assert training.rounds() == ["digits-1", "digits-2", "digits-4"]
    assert keys_under(world.bucket, "digits/3/model.safetensors.round/") == []
    manifest = document(world.bucket, "digits/4/model.safetensors.manifest.json")
    assert manifest["base"]["key"] == FIRST
    [(_, message)] = training.events("WentBack")
    assert "abandoned round 3" in message
    assert len(training.events("StateReset")) == 1


@pytest.mark.soak  # tests/simulation covers the logic.
def test_finished_series_waits_for_the_remaining_model_and_continues(world, training):
    training.send(1, 2, 3)
    training.apply(rounds=2)
    world.operator()
    training.until("Finished")
    model = world.bucket.get(FIRST)
    world.bucket.delete([FIRST])
    training.patch(discardedRounds=[2])
    assert FIRST in training.until("ModelMissing")["message"]
    world.bucket.put(FIRST, model)
    training.until("Finished")
    assert (training.pointer().state, training.pointer().model.key) == (SeriesState.FINISHED, FIRST)
    training.patch(rounds=3)
    training.until_round(3, "Finished")
    assert training.get()["status"]["succeeded"] == 2


def test_ignored_initial_model_is_reported(world, training):
    training.send(1, 2)
    training.apply(rounds=2)
    world.operator()
    training.until("Finished")
    training.patch(firstRound=2, rounds=1, initialModel={"key": FIRST})
    assert training.events("InitialModelIgnored")[0][0] == "Warning"


@pytest.mark.soak  # tests/simulation covers the logic.
def test_patience_finishes_the_series_until_it_is_raised(world, training):
    for number, loss in enumerate([0.9, 0.5, 0.6, 0.7], 1):
        send_loss(world.bucket, number, loss, "12")
    training.apply(rounds=4, best={"metric": "loss", "mode": "Min", "patience": 1})
    world.operator()
    training.until_round(3, "Finished")
    assert "spec.best.patience" in training.events("Finished")[0][1]
    assert (training.pointer().state, training.pointer().round) == (SeriesState.FINISHED, 3)
    assert training.created() == ["digits-1", "digits-2", "digits-3"]
    training.patch(best={"patience": 2})
    training.until_round(4, "Finished")


def test_restarted_operator_announces_a_new_deadline_for_an_overdue_round(world, training):
    training.apply(rounds=1)
    operator = world.operator()
    first = until_collecting(training, 1).deadline
    operator.stop()
    world.ahead += 3600
    world.operator()
    world.cluster.wait(lambda: training.pointer().deadline > first + 3000, "a later deadline")
    training.send(1)
    training.until("Finished")

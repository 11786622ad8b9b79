"""The real operator warns about a series whose rounds would not fit their functions."""

import numpy as np
from support.kubernetes_mock import NAMESPACE, ROUNDS
from support.large_model import enlarge
from support.operator_series import Training
from support.round_kit import upload

from gradsharding._coordinator.rounds.state.warnings import warnings_in

MODEL = "digits/0/model.safetensors"
CODE = "RoundMayNotFit"


def start_with_large_model(world, **spec):
    training = Training(world)
    world.bucket.put(MODEL, b"")
    enlarge(world.bucket, MODEL, 1 << 36)
    updates = {"bucket": world.bucket.name, "prefix": "digits/{round}/updates/"}
    updates |= {"minCount": 2, "maxCount": 2000, "deadlineSeconds": 3600}
    training.apply(rounds=1, initialModel={"key": MODEL}, template={"updates": updates}, **spec)
    world.operator()
    return training


def messages(training):
    warnings = warnings_in(training.get().get("status", {}))
    return [warning.message for warning in warnings if warning.code == CODE]


def test_series_warns_as_its_round_opens_and_until_smaller_updates_arrive(world, eager):
    training = start_with_large_model(world)
    [message] = world.cluster.wait(lambda: messages(training), "the warning")
    assert "timeoutSeconds is 300: set it to 550" in message
    world.cluster.wait(lambda: training.events(CODE), "the Event")
    training.until("Collecting")
    upload(world.bucket, "a.safetensors", {"w": np.ones(4, "f4")}, 10, "digits/1/updates/")
    world.cluster.wait(lambda: not messages(training), "the end of the warning")


def test_advice_applies_the_edit_to_the_open_round(world, eager):
    training = start_with_large_model(world, onRoundFailure="Skip")
    [message] = world.cluster.wait(lambda: messages(training), "the warning")
    assert "delete the AggregationRound" in message
    training.until_round(1, "Collecting")
    training.patch(template={"function": {"timeoutSeconds": 550}})
    training.until("Collecting")
    world.cluster.delete(ROUNDS, NAMESPACE, "digits-1")
    world.cluster.wait(lambda: training.created() == ["digits-1"] * 2, "the new round")
    training.until_round(1, "Collecting")
    assert world.get("digits-1")["spec"]["function"]["timeoutSeconds"] == 550
    world.cluster.wait(lambda: not messages(training), "the end of the warning")

"""The real operator warns about a series whose rounds would not fit their functions."""

import numpy as np
from support.large_model import enlarge
from support.operator_series import Training
from support.round_kit import upload

from gradsharding.rounds.state.warnings import warnings_in

MODEL = "digits/0/model.safetensors"
CODE = "RoundMayNotFit"


def test_series_warns_as_its_round_opens_and_until_smaller_updates_arrive(world, eager):
    training = Training(world)
    world.bucket.put(MODEL, b"")
    enlarge(world.bucket, MODEL, 1 << 36)
    updates = {"bucket": world.bucket.name, "prefix": "digits/{round}/updates/"}
    updates |= {"minCount": 2, "maxCount": 2000, "deadlineSeconds": 3600}
    training.apply(rounds=1, initialModel={"key": MODEL}, template={"updates": updates})
    world.operator()

    def messages():
        warnings = warnings_in(training.get().get("status", {}))
        return [warning.message for warning in warnings if warning.code == CODE]

    [message] = world.cluster.wait(messages, "the warning")
    assert "timeoutSeconds is 300: set it to 550" in message
    world.cluster.wait(lambda: training.events(CODE), "the Event")
    training.until("Collecting")
    upload(world.bucket, "a.safetensors", {"w": np.ones(4, "f4")}, 10, "digits/1/updates/")
    world.cluster.wait(lambda: not messages(), "the end of the warning")

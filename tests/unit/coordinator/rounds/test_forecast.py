"""A forecast must not change a round's verdict on its updates."""

import numpy as np
import pytest
import safetensors.numpy
from support.round_kit import make_round, spec, tensors, upload

from gradsharding._coordinator.rounds.state.step import Calls, Intent, RoundPhase

MODEL = "models/0.safetensors"
OTHER = {"unrelated": np.zeros(4, np.float32)}


def settle(round_):
    step = round_.reconcile(Calls(), Intent.RUN)
    while step.phase is RoundPhase.COLLECTING and not step.delay:
        step = round_.reconcile(Calls(), Intent.RUN)
    return step


@pytest.mark.parametrize(
    ("at_opening", "at_first_update", "accepted"),
    [(None, OTHER, 0), (OTHER, tensors(0), 1)],
    ids=["uploaded later", "replaced"],
)
def test_updates_are_compared_with_the_model_as_it_is_when_they_arrive(
    bucket, at_opening, at_first_update, accepted
):
    if at_opening is not None:
        bucket.put(MODEL, safetensors.numpy.save(at_opening))
    round_ = make_round(bucket, spec=spec(updates_model={"key": MODEL}))
    round_.collection.forecast(settle(round_))

    bucket.put(MODEL, safetensors.numpy.save(at_first_update))
    upload(bucket, "a.safetensors", tensors(1))
    forecast = round_.collection.forecast(settle(round_))
    assert (forecast.present if forecast else 0) == accepted

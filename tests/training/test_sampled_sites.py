"""PyTorch sites that only some rounds sample."""

import pytest
import torch
from training.live_series import PATIENCE, in_thread
from training.trainers import assert_holds, make_trainer, tiny_gpt2

from gradsharding.errors import SettingsError
from gradsharding.training import Site, federate

NAMES = ("north", "south")
SAMPLED = {"sampling": {"count": 1, "seed": 3}, "updates": {"minCount": 1}}
"""This seed draws north for round 1, and south for round 2."""


def test_loop_and_trainer_take_turns_and_get_the_final_model(start_series, tmp_path):
    model = tiny_gpt2()
    series = start_series(model, NAMES, 2, **SAMPLED)
    trainer = make_trainer(tmp_path, max_steps=4)

    def run_loop():
        numbers = []
        with Site(model, **series.arguments("north")) as site:
            for round_ in site.rounds():
                numbers.append(round_.number)
                site.submit(num_examples=1)
        return numbers

    loop = in_thread(run_loop)
    federate(trainer, steps=2, **series.arguments("south"))
    assert trainer.train().global_step == 2
    assert loop.result(PATIENCE) == [1]
    assert_holds(model, series.model(2))
    assert_holds(trainer.model, series.model(2))


def test_overlap_is_rejected(start_series):
    model = torch.nn.Linear(1, 1)
    series = start_series(model, NAMES, 2, **SAMPLED)
    with pytest.raises(SettingsError, match=r"spec\.sampling"):
        next(Site(model, overlap=True, **series.arguments("north")).rounds())

"""In a trial, a loop may be waiting for a deadline that never comes. ``federate`` never does."""

import time

import pytest
import torch
from training.trainers import BeforeStep, make_trainer, tiny_gpt2, told

from gradsharding._tools.trials.job import NO_DEADLINE
from gradsharding.training import Site, federate


class Clock:
    def __init__(self):
        self.now = time.time()

    def __call__(self):
        return self.now

    def pass_minutes(self, minutes):
        self.now += 60 * minutes


@pytest.fixture
def start_trial(start_series, monkeypatch):
    def start(model, seconds=NO_DEADLINE):
        series = start_series(model, ["north"], 2, updates={"deadlineSeconds": seconds})
        monkeypatch.setenv("GRADSHARDING_TRIAL", "1")
        monkeypatch.setenv("GRADSHARDING_INVITATION", series.arguments("north")["urls"])
        monkeypatch.setenv("GRADSHARDING_STATE_DIR", series.arguments("north")["state_dir"])

    return start


@pytest.mark.parametrize(
    ("seconds", "minutes", "warnings"),
    [(NO_DEADLINE, (3, 3), 1), (NO_DEADLINE, (0, 3), 0), (7200, (3, 3), 0)],
    ids=["long first round", "long later round", "deadline"],
)
def test_loop_is_warned_once(start_trial, caplog, seconds, minutes, warnings):
    model = torch.nn.Linear(2, 1)
    start_trial(model, seconds)
    clock = Clock()
    with Site(model, clock=clock) as site:
        for current in site.rounds():
            for _ in range(2):
                model.bias.data += 1
                clock.pass_minutes(minutes[current.number - 1])
                assert not current.should_stop()
            site.submit(num_examples=1)
    assert sum("--deadline" in message for message in told(caplog)) == warnings


def test_federate_says_nothing(start_trial, tmp_path, caplog):
    start_trial(tiny_gpt2())
    clock = Clock()
    trainer = make_trainer(tmp_path, callbacks=[BeforeStep(lambda _step: clock.pass_minutes(3))])
    federate(trainer, steps=2, clock=clock)
    assert trainer.train().global_step == 4
    assert told(caplog) == []

"""A round warns as it opens if its expected updates would not fit, and still runs if they do."""

import asyncio
import io
from types import SimpleNamespace

import numpy as np
import pytest
from rich.console import Console
from support.inline_platform import InlinePlatform
from support.large_model import enlarge
from support.round_kit import NO_PAUSES, make_round, spec, upload

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.execution.fit_check import FitCheck
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.forecast import Forecast
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase
from gradsharding.cli.ui.display import Display, Lines
from gradsharding.errors.reason import WarningCode
from gradsharding.kube.rounds.status import RoundObservation, project

MODEL = "models/0.safetensors"


def driver_for(bucket, sites, **changes):
    bucket.put(MODEL, b"")
    enlarge(bucket, MODEL)
    wanted = spec(
        updates_maxCount=sites,
        updates_model={"key": MODEL},
        updates_deadlineSeconds=3600,
        **changes,
    )
    round_ = make_round(bucket, spec=wanted, tuning=Tuning())
    return RoundDriver(round_, InlinePlatform(bucket.origin), pauses=NO_PAUSES)


@pytest.fixture
def waiting_step():
    with asyncio.Runner() as runner:
        yield lambda driver: runner.run(until_waiting(driver))


async def until_waiting(driver):
    while True:
        step, _ = await driver.step()
        if step.delay or step.finished:
            return step


def test_warning_names_the_timeout_that_fits(bucket, waiting_step):
    step = waiting_step(driver_for(bucket, 2000))
    [warning] = step.warnings
    assert warning.code == WarningCode.ROUND_MAY_NOT_FIT
    assert "timeoutSeconds is 300: set it to 420" in warning.message
    assert (step.phase, step.blocker, step.finished) == (RoundPhase.COLLECTING, None, None)
    assert not waiting_step(driver_for(bucket, 2000, function_timeoutSeconds=420)).warnings


def test_small_first_update_withdraws_the_warning(bucket, waiting_step):
    driver = driver_for(bucket, 2000)
    assert waiting_step(driver).warnings
    upload(bucket, "a.safetensors", {"w": np.ones(4, "f4")})
    step = waiting_step(driver)
    assert step.counts.accepted == 1
    assert not step.warnings


def test_round_is_predicted_once_and_survives_an_error():
    calls = []

    def plan(updates):
        calls.append(updates)
        raise ValueError

    inputs = SimpleNamespace(has_update=False, plan=plan)
    check = FitCheck()
    for _ in range(3):
        check.follow(Forecast(inputs, expected=2000, present=0))
        assert check.warnings == ()
    assert calls == [2000]


@pytest.mark.parametrize("in_series", [False, True])
def test_run_prints_the_warning_once(bucket, waiting_step, in_series):
    step = waiting_step(driver_for(bucket, 2000))
    screen = io.StringIO()
    display = Display(Lines(Console(file=screen)), in_series)
    for _ in range(2):
        display.watch(step, Calls())
    assert screen.getvalue().count(step.warnings[0].message) == 1


def test_status_has_the_warning_only_while_it_holds(bucket, waiting_step):
    step = waiting_step(driver_for(bucket, 2000))
    warned = project({}, RoundObservation(step.phase, warnings=step.warnings), {}, 1, 0.0)
    assert warned["warnings"] == [step.warnings[0].to_json()]
    assert project(warned, RoundObservation(RoundPhase.REDUCING), {}, 1, 0.0)["warnings"] == []

"""What a site does when a round does not go as usual: deadlines, missed rounds and restarts."""

import gc
import logging
import shutil
import time
import weakref
from dataclasses import replace
from itertools import islice

import pytest
import torch
from support.e2e.waiting import wait_for
from support.member_scenario import POINTER
from support.sweeps import soak
from training.live_series import PATIENCE, in_thread
from training.regression import Counter, count, distance

from gradsharding._shared.documents.invitation import read_urls
from gradsharding._site.in_process.files import SiteFiles
from gradsharding.api.pointer import Pointer, Validation
from gradsharding.errors import SettingsError, StoreRefused, UpdateError
from gradsharding.training import Site

SITES = ("north", "south")


def test_should_stop_near_the_deadline_with_an_invitation_from_the_environment(
    start_series, monkeypatch, tmp_path
):
    series = start_series(Counter(), ["north"], 1)
    monkeypatch.setenv("GRADSHARDING_INVITATION", str(series.invitation("north")))
    now = time.time()

    with Site(Counter(), state_dir=tmp_path, clock=lambda: now) as site:
        current = next(site.rounds())
        start = current.deadline - 350
        answers = []
        for step in range(4):
            now = start + 100 * step
            answers.append(current.should_stop())
    assert answers == [False, False, False, True]


def test_site_that_misses_a_round_continues_from_the_next_model(start_series, caplog):
    series = start_series(Counter(), SITES, 2, updates={"minCount": 1})
    starts = []

    def take_part(name):
        model = Counter()
        with Site(model, **series.arguments(name)) as site:
            for current in site.rounds():
                if name == "south":
                    starts.append(model.value[0].item())
                count(model, {"north": 1.0, "south": 5.0}[name])
                if (name, current.number) == ("south", 1):
                    wait_for("the end of round 1", current.should_stop, PATIENCE)
                site.submit(num_examples=1)
        return model.value[0].item()

    sites = in_thread(series.run_sites, take_part)
    wait_for("both sites", lambda: starts and series.has_update(1, "north"), PATIENCE)
    series.end_round()

    assert sites.result(PATIENCE) == {"north": 4, "south": 4}
    assert starts == [0, 1]
    assert "round 1 closed without this site" in caplog.text


def test_site_that_sat_out_is_offered_the_retry(start_series, caplog):
    series = start_series(Counter(), ["north"], 1, onRoundFailure="Retry", retries=1)

    def take_part():
        with Site(Counter(), **series.arguments("north")) as site:
            return [current.number for current in islice(site.rounds(), 2)]

    site = in_thread(take_part)
    assert site.result(PATIENCE) == [1, 1]
    assert "this site skips it" in caplog.text


@pytest.mark.parametrize("overlap", [False, True])
def test_round_does_not_wait_for_a_site_without_examples(start_series, caplog, overlap):
    series = start_series(Counter(), SITES, 2, updates={"minCount": 1})

    def take_part(name, step, examples):
        model = Counter()
        (value,) = model.parameters()
        with Site(model, overlap=overlap and not examples, **series.arguments(name)) as site:
            for _ in site.rounds():
                value.data += step
                site.submit(num_examples=examples)
        return value.mean().item()

    north = in_thread(take_part, "north", 1, 5)
    south = in_thread(take_part, "south", 100, 0)
    assert north.result(PATIENCE) == 2
    assert south.result(PATIENCE) == 2
    assert "no examples" in caplog.text
    assert "rejected" not in caplog.text


def test_rerun_after_the_series_keeps_a_local_tensor(start_series):
    def with_head():
        model = Counter()
        model.head = torch.nn.Parameter(torch.zeros(2))
        return model

    # With a server optimizer, the final model has the initial head.
    excluded = {"tensors": {"exclude": ["head"]}}
    method = {"method": "FedAvgM"}
    series = start_series(with_head(), ["north"], 1, aggregation=method, updates=excluded)
    model = with_head()
    for expected_rounds in ([1], []):
        numbers = []
        with Site(model, **series.arguments("north")) as site:
            for current in site.rounds():
                numbers.append(current.number)
                model.head.data += 7
                site.submit(num_examples=1)
        assert numbers == expected_rounds
        assert model.head.tolist() == [7, 7]
    assert series.model(1)["head"].tolist() == [0, 0]


def test_overlap_assigns_buffers_and_reports_metrics_as_of_submit(start_series):
    def with_buffers():
        model = Counter()
        model.register_buffer("spread", torch.zeros(2))
        model.register_buffer("steps", torch.tensor(0))
        return model

    def step(model):
        count(model, 1.0)
        model.spread += 1
        model.steps += 1

    series = start_series(with_buffers(), ["north"], 2)
    model = with_buffers()
    loss = torch.tensor(0.5)
    with Site(model, overlap=True, **series.arguments("north")) as site:
        for _ in site.rounds():
            step(model)
            loss.fill_(0.5)
            site.submit(num_examples=1, metrics={"loss": loss})
            loss.zero_()

    # The merge in the second submit keeps that round's step only in the parameter.
    update = series.update(2, "north")
    assert (update["value"][0], update["spread"][0], update["steps"]) == (2, 1, 1)
    assert distance(model.state_dict(), series.model(2)) == 0
    series.wait()
    assert [result.metrics["loss"] for result in series.results] == [0.5, 0.5]


@pytest.mark.parametrize(("options", "merged_at"), [({}, 4), ({"overlap_share": 0.75}, 7)])
def test_overlap_waits_for_the_model_after_a_share_of_the_steps(
    start_series, caplog, options, merged_at
):
    """South joins only at that step, so the model cannot arrive earlier."""
    series = start_series(Counter(), SITES, 2)

    def send_first_round():
        other = Counter()
        with Site(other, **series.arguments("south")) as site:
            next(site.rounds())
            count(other, 210.0)
            site.submit(num_examples=1)

    model = Counter()
    values = []
    with Site(model, overlap=True, **options, **series.arguments("north")) as site:
        for current in islice(site.rounds(), 2):
            for step in range(1, 11):
                count(model, 1.0)
                if (current.number, step) == (2, merged_at):
                    south = in_thread(send_first_round)
                assert not current.should_stop()
                values.append(model.value[0].item())
            site.submit(num_examples=1)
    south.result(PATIENCE)

    assert values == [*range(1, 10 + merged_at), *range(110 + merged_at, 121)]
    assert "overlap=True" not in caplog.text


@pytest.mark.parametrize("calls", [0, 1])
def test_overlap_warns_once_if_the_loop_merges_only_after_its_steps(start_series, caplog, calls):
    series = start_series(Counter(), ["north"], 3)
    model = Counter()
    with Site(model, overlap=True, **series.arguments("north")) as site:
        for current in islice(site.rounds(), 3):
            count(model, 1.0)
            for _ in range(calls):
                current.should_stop()
            site.submit(num_examples=1)
    assert caplog.text.count("should_stop()") == 1


@pytest.mark.parametrize("share", [0, 1.5, float("nan"), "0.4", True])
def test_invalid_overlap_share_is_rejected(share):
    with pytest.raises(ValueError, match=f"overlap_share.*{share}"):
        Site(Counter(), overlap=True, overlap_share=share)


def test_argument_that_overrides_another_invitation_warns(
    start_series, monkeypatch, caplog, tmp_path
):
    series = start_series(Counter(), SITES, 1)
    north = series.invitation("north")
    south = series.invitation("south")
    for argument, variable, warnings in [
        (north, south, 1),
        (read_urls(north), south, 1),
        (north, tmp_path / "missing.json", 1),
        (None, north, 0),
        (north, shutil.copy(north, tmp_path), 0),
        (read_urls(north), north, 0),
    ]:
        caplog.clear()
        monkeypatch.setenv("GRADSHARDING_INVITATION", str(variable))
        Site(Counter(), argument, state_dir=tmp_path).close()
        found = [text for text in caplog.messages if "GRADSHARDING_INVITATION" in text]
        assert len(found) == warnings, (argument, variable)
        assert all("'north'" in text for text in found)


def test_name_and_rounds_reach_the_screen_without_logging(start_series, monkeypatch, capsys):
    log = logging.getLogger("gradsharding.training")
    monkeypatch.setattr(log, "propagate", False)  # hides pytest's handlers
    series = start_series(Counter(), ["north"], 1)
    with Site(Counter(), **series.arguments("north")) as site:
        next(site.rounds())
        joined, first_round = capsys.readouterr().err.splitlines()
    assert "'north'" in joined
    assert "round 1 of 1" in first_round


def test_cell_that_leaves_its_site_open_can_run_again(start_series):
    series = start_series(Counter(), ["north"], 1, compression="Int8")

    def run_cell(model):
        site = Site(model, **series.arguments("north"))
        next(site.rounds())
        count(model, 1.0)
        return site

    dropped = weakref.ref(run_cell(Counter()))
    gc.collect()
    assert dropped() is None
    earlier = run_cell(Counter())
    with run_cell(Counter()) as site:
        with pytest.raises(ValueError, match="replaced"):
            earlier.submit(num_examples=1)
        with pytest.raises(StoreRefused) as rejected:
            in_thread(run_cell, Counter()).result(PATIENCE)
        assert rejected.value.code == "Busy"
        site.submit(num_examples=1)
    assert series.has_update(1, "north")


@pytest.mark.parametrize("overlap", [soak(False), True])
def test_site_follows_a_series_that_goes_back_with_other_settings(start_series, overlap):
    series = start_series(Counter(), ["north"], 5, trainerSettings={"step": 1})
    model = Counter()
    optimizer = torch.optim.SGD(model.parameters())
    resets = []

    with Site(model, optimizer=optimizer, overlap=overlap, **series.arguments("north")) as site:
        for current in site.rounds():
            if current.reset_state:
                resets.append((current.number, model.value[0].item(), len(optimizer.state)))
            optimizer.state[model.value] = {"momentum_buffer": torch.ones(1)}
            count(model, 100 if current.number in (2, 3) else current.settings["step"])
            if current.number == 3:
                wait_for("round 3", lambda: series.is_collecting(3), PATIENCE)
                series.change(discardedRounds=[2], trainerSettings={"step": 2})
                wait_for("the restart", current.should_stop, PATIENCE)
            site.submit(num_examples=1)
        assert site.settings == {"step": 2}

    assert resets == [(4, 1, 0)]
    assert not series.has_update(3, "north")
    assert [series.model(number)["value"][0] for number in (4, 5)] == [3, 5]


def test_site_warns_of_a_dropped_pattern(start_series, caplog, tmp_path):
    series = start_series(Counter(), ["north"], 1)
    pointer = Pointer.from_json(series.bucket.get(POINTER), POINTER)
    files = SiteFiles(tmp_path / "state")
    for patterns in (("head",), ("head",), (), ()):
        files.selection(replace(pointer, validation=Validation(exclude=patterns)))
    files.close(has_finished=True)
    assert ["'head'" in text for text in caplog.messages if "updates.tensors" in text] == [True]


def test_overlap_is_rejected_if_the_series_evaluates(start_series):
    series = start_series(Counter(), ["north"], 1, evaluation={})
    with Site(Counter(), overlap=True, **series.arguments("north")) as site:
        with pytest.raises(SettingsError, match="evaluation"):
            site.submit_evaluation({"accuracy": 1.0})
        with pytest.raises(SettingsError, match="evaluation"):
            next(site.rounds())


def test_other_model_is_rejected_before_training(start_series):
    series = start_series({"value": torch.zeros(6)}, ["north"], 1)
    with Site(Counter(), **series.arguments("north")) as site:
        with pytest.raises(RuntimeError, match="no round to submit"):
            site.submit(num_examples=1)
        with pytest.raises(UpdateError, match="value"):
            next(site.rounds())

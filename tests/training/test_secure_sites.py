"""A secure site undoes a round that it did not confirm."""

import copy
from math import inf
from types import SimpleNamespace

import pytest
import torch
from training.regression import EXAMPLES, STEPS, Learner, distance, make_model

from gradsharding._site.in_process.files import SiteFiles
from gradsharding.errors import ResourceError
from gradsharding.training import Site

LOCAL_HEAD = {"tensors": {"exclude": ["2.*"]}, "minCount": 3}


def state_of(learner):
    """Return what a site carries from round to round, besides the optimizer's moments."""
    state = {
        "head": learner.model[2].state_dict(),
        "rate": learner.optimizer.param_groups[0]["lr"],
        "position": learner.scheduler.last_epoch,
    }
    return copy.deepcopy(state)


def secure_site(series, learner):
    """Return a site for which every deadline has passed."""
    state = {"optimizer": learner.optimizer, "scheduler": learner.scheduler}
    return Site(learner.model, **state, clock=lambda: inf, **series.arguments(learner.site))


def test_only_an_unconfirmed_round_is_undone_and_no_deadline_shortens_one(
    start_series, monkeypatch, caplog
):
    monkeypatch.setitem(EXAMPLES, "east", 8)  # a round needs three sites
    series = start_series(make_model(), EXAMPLES, 3, secure=True, updates=LOCAL_HEAD)

    def take_part(name):
        learner = Learner(make_model(), name)
        starts = []
        with secure_site(series, learner) as site:
            for current in site.rounds():
                start = SimpleNamespace(state=state_of(learner), is_reset=current.reset_state)
                start.has_moments = bool(learner.optimizer.state)
                starts.append(start)
                if (name, current.number) == ("west", 2):
                    learner.step()
                    continue
                learner.train(site, current)
        return starts

    starts = series.run_sites(take_part)

    assert [start.is_reset for start in starts["north"]] == [True, False, False]
    assert [start.has_moments for start in starts["north"]] == [False, True, True]
    assert [start.state["position"] for start in starts["north"]] == [0, STEPS, 2 * STEPS]
    first, second, third = starts["west"]
    assert (second.is_reset, second.has_moments) == (False, True)
    assert (third.is_reset, third.has_moments) == (True, False)
    torch.testing.assert_close(third.state, second.state, rtol=0, atol=0)
    assert distance(second.state["head"], first.state["head"]) > 1e-2
    notices = [text for text in caplog.messages if "between rounds" in text]
    assert len(notices) == len(EXAMPLES)
    assert all("optimizer" in text and "'2.bias'" in text for text in notices)
    assert "gone back" not in caplog.text


def test_site_that_ends_in_a_round_undoes_it(start_series):
    series = start_series(make_model(), EXAMPLES, 1, secure=True, updates=LOCAL_HEAD)
    learner = Learner(make_model(), "north")
    temperature = torch.nn.Parameter(torch.ones(1))  # not in the model
    learner.optimizer.param_groups[0]["params"].append(temperature)
    before = state_of(learner)

    with secure_site(series, learner) as site:
        next(site.rounds())
        learner.step()
        temperature.data += 1

    torch.testing.assert_close(state_of(learner), before, rtol=0, atol=0)
    assert temperature.item() == 1
    assert not learner.optimizer.state


def test_tensor_becomes_local_only_with_a_new_roster_even_after_a_restart(tmp_path):
    def select(exclude, fingerprint):
        rules = SimpleNamespace(include=(), exclude=exclude)
        roster = SimpleNamespace(fingerprint=fingerprint)
        files = SiteFiles(tmp_path / "north")
        try:
            return files.selection(SimpleNamespace(round=3, validation=rules, roster=roster))
        finally:
            files.close(has_finished=False)

    assert select((), "first").takes("head")
    with pytest.raises(ResourceError, match="head"):
        select(("head",), "first")
    assert not select(("head",), "second").takes("head")

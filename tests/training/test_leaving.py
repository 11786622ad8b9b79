"""A site says when its script does not follow the series to its end."""

import pytest
import torch

from gradsharding.errors import SettingsError
from gradsharding.training import Site


def take_part(series, last_round, **options):
    model = torch.nn.ParameterDict({"head": torch.ones(4)})
    with Site(model, **options, **series.arguments("north")) as site:
        for current in site.rounds():
            if current.number > last_round:
                break
            model["head"].data += 0.25
            site.submit(num_examples=1)


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("last_round", [1, 2])
def test_only_a_loop_that_ends_early_is_reported(start_series, caplog, overlap, last_round):
    series = start_series({"head": torch.ones(4)}, ["north"], 2)
    take_part(series, last_round, overlap=overlap)
    assert caplog.text.count("leaves the series") == (last_round == 1)
    assert caplog.text.count("in round 2 of 2") == (last_round == 1)


def test_script_under_exec_is_refused_and_works_when_run_directly(start_series, monkeypatch):
    series = start_series({"head": torch.ones(4)}, ["north"], 2)
    monkeypatch.setenv("GRADSHARDING_UPDATE", "update.safetensors")
    with pytest.raises(SettingsError, match="run the script directly"):
        take_part(series, 2)
    assert not series.has_update(1, "north")

    monkeypatch.delenv("GRADSHARDING_UPDATE")
    take_part(series, 2)
    assert series.model(2)["head"].tolist() == [1.5] * 4

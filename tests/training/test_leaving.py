"""A site says when its script does not follow the series to its end."""

import pytest
import torch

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
    assert "--exec" not in caplog.text


def test_script_under_exec_is_told_to_run_directly(start_series, caplog, monkeypatch):
    monkeypatch.setenv("GRADSHARDING_UPDATE", "update.safetensors")
    take_part(start_series({"head": torch.ones(4)}, ["north"], 2), 2)
    assert caplog.text.count("run the script directly") == 1

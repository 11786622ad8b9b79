"""A site says when its script does not follow the series to its end."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from support.sweeps import soak
from training.live_series import PATIENCE
from training.trainers import tiny_gpt2

from gradsharding.cli import main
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


SITE_SCRIPT = """
import torch
from gradsharding.training import Site

model = torch.nn.ParameterDict({"head": torch.ones(4)})
with Site(model) as site:
    for _ in site.rounds():
        model["head"].data += 0.25
        site.submit(num_examples=1)
"""

FEDERATE_SCRIPT = """
from training.trainers import make_trainer
from gradsharding.training import federate

trainer = make_trainer("output")
federate(trainer, steps=1)
trainer.train()
"""


@pytest.mark.parametrize("kind", ["Site", soak("federate")])
def test_script_under_exec_is_refused_and_works_when_run_directly(
    start_series, tmp_path, monkeypatch, capfd, kind
):
    initial = {"head": torch.ones(4)} if kind == "Site" else tiny_gpt2()
    series = start_series(initial, ["north"], 2)
    invitation = str(series.invitation("north"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=os.pathsep)
    monkeypatch.setenv("GRADSHARDING_INVITATION", invitation)
    Path("train.py").write_text(SITE_SCRIPT if kind == "Site" else FEDERATE_SCRIPT)
    command = [sys.executable, "train.py"]

    assert main(["join", "--urls", invitation, "--exec", shlex.join(command)]) == 3
    assert "run the script directly" in capfd.readouterr().err
    assert not series.has_update(1, "north")

    subprocess.run(command, check=True, timeout=PATIENCE)
    assert series.wait().completed == 2
    first, last = series.model(0), series.model(2)
    assert not any(torch.equal(first[name], last[name]) for name in first)

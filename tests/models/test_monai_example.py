"""Run the MONAI example as its README says, and load its model with PyTorch alone."""

import json
import runpy
import shutil

import pytest
import torch
from support.tutorials import ROOT, run_page

from gradsharding.cli import main
from gradsharding.torch import load_aggregate

pytestmark = [pytest.mark.server, pytest.mark.timeout(900)]

EXAMPLE = ROOT / "examples/monai_hospitals"


def scores_of(trial):
    return json.loads((trial / "report.json").read_text())["evaluations"]


def test_study_ends_with_a_table_and_a_state_dict(tmp_path, server):
    shutil.copy(EXAMPLE / "hospital.py", tmp_path)
    output = run_page(EXAMPLE / "README.md", tmp_path)

    assert len(scores_of(tmp_path / "trial")) == 4
    (best,) = scores_of(tmp_path / "best")
    (untrained,) = scores_of(tmp_path / "untrained")
    assert list(best["metrics"]) == ["dice/0", "dice/1", "mean_dice"]
    assert list(best["examples"].values()) == [24] * 3
    for site, dice in best["metrics"]["mean_dice"]["sites"].items():
        assert dice > untrained["metrics"]["mean_dice"]["sites"][site] + 0.3
    assert "(n=72)" in output

    stored = tmp_path / "trial/best.safetensors"
    server.upload(stored, "best.safetensors", weighted=False)
    source = f"s3://{server.store.bucket}/best.safetensors"
    endpoint = server.store.origin
    assert main(["download", source, str(tmp_path / "best.pt"), "--endpoint", endpoint]) == 0
    build_model = runpy.run_path(str(EXAMPLE / "hospital.py"))["build_model"]
    expected = build_model()
    load_aggregate(expected, stored)
    model = build_model()
    model.load_state_dict(torch.load(tmp_path / "best.pt", weights_only=True))
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)
    assert not list(tmp_path.glob(".best.pt*"))

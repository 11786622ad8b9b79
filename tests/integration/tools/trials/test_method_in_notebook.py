"""A notebook's own method fails, is fixed, and is then edited, in a real kernel."""

import json

from safetensors.numpy import load_file
from support.notebook import notebook_kernel
from support.trials import PATIENCE, Desk

SETUP = """
import numpy as np
from gradsharding.trials import simulate

trained = []

def train(weights, site):
    trained.append(site.round)
    return {"w": weights["w"] + 1 + 2 * site.index}, 1

def run(rounds=2):
    return simulate(
        {"w": np.zeros(4, "f4")}, train=train, sites=2, rounds=rounds, workers=0,
        method=scaled, parameters={"rate": 3}, resume=True,
    )
"""
FAILS_IN_ROUND_2 = """
def scaled(deltas, round, *, rate):
    return rate * deltas.mean(axis=0) * (1 // (2 - round))
run()
"""
FIXED = """
FACTOR = 10
def scaled(deltas, shares, *, rate):
    return FACTOR * rate * shares @ deltas
assert run().method_file.name == "scaled.py"
assert trained == [1, 1, 2, 2], trained
"""


def test_failed_method_is_fixed_but_a_working_one_cannot_change(tmp_path):
    trial = tmp_path / "trial"
    with notebook_kernel(Desk(tmp_path)) as (_, client):

        def error_of(cell):
            client.execute(cell, stop_on_error=False)
            return client.get_shell_msg(timeout=PATIENCE)["content"].get("evalue")

        assert error_of(SETUP) is None
        assert "scaled in scaled.py raised ZeroDivisionError at line 5" in error_of(
            FAILS_IN_ROUND_2
        )
        assert "1 // (2 - round)" in (trial / "scaled.py").read_text().splitlines()[4]
        assert error_of(FIXED) is None
        assert "scaled has changed" in error_of("FACTOR = 11\nrun(rounds=3)")

    assert load_file(trial / "model.safetensors")["w"].tolist() == [66] * 4
    assert "FACTOR = 10" in (trial / "scaled.py").read_text()
    assert "rounds: 2" in (trial / "series.yaml").read_text()
    assert json.loads((trial / "report.json").read_text())["method"] == "Custom"

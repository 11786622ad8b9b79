"""A trial shows its author a method's slips, and what the method prints about real sites."""

import numpy as np
from support.custom_rounds import write_method

from gradsharding.trials import simulate

SKIPS_A_ROW = """
    def method(deltas, sites, round):
        print("seen", round, sites, deltas[:, 0])
        for _ in range(100):
            print("warning: filler")
        return deltas[1:].mean(axis=0)
"""


def train(weights, site):
    return {"w": weights["w"] + 1 + site.index}, 1


def test_trial_warns_once_and_logs_one_real_call_per_round(tmp_path, monkeypatch, caplog, capfd):
    monkeypatch.chdir(tmp_path)
    model = {"w": np.zeros(100_000, "f4")}  # for several calls
    method = write_method(tmp_path, SKIPS_A_ROW)

    simulate(model, train=train, sites=2, rounds=2, workers=0, method=method)

    (warning,) = caplog.messages
    assert "site-10" in warning
    assert "seen" not in "".join(capfd.readouterr())
    log = (tmp_path / "trial" / "run.log").read_text()
    assert [line for line in log.splitlines() if "seen" in line] == [
        "method: seen 1 ['site-0', 'site-1'] [1. 2.]",
        "method: seen 2 ['site-0', 'site-1'] [1. 2.]",
    ]
    assert log.count("filler") == 2 * 39

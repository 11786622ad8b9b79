"""Trials need no server, so several can run in one process."""

import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from safetensors.numpy import load_file

from gradsharding.trials import simulate


def test_two_trials_run_at_once_without_the_embedded_store(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "gradsharding._shared.store.embedded", None)

    def train(weights, site):
        import time

        (tmp_path / f"training-{site.settings['step']}").touch()
        while len(list(tmp_path.glob("training-*"))) < 2:
            time.sleep(0.01)
        return {"w": weights["w"] + site.settings["step"]}, 1

    def run(step):
        options = {"settings": {"step": step}, "directory": tmp_path / str(step)}
        trial = simulate({"w": np.zeros(20_000)}, train=train, sites=1, rounds=2, **options)
        return set(load_file(trial.model)["w"])

    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(run, [1, 10])) == [{2}, {20}]

"""A trial's result depends neither on its workers nor on a kill."""

import json
import signal
import subprocess
import sys

from safetensors.numpy import load_file
from support.trials import PATIENCE, Desk

# It has no main guard. With "kill", a site kills it after an upload, before recording the residual.
SCRIPT = """
import json, os, random, signal, sys
from pathlib import Path
import numpy as np
from gradsharding.trials import simulate

directory, workers, mode = sys.argv[1:]

def kill_before_residual(event, arguments):
    if event == "os.rename" and str(arguments[1]).endswith("pending.safetensors"):
        os.kill(os.getppid(), signal.SIGKILL)
        signal.pause()

def train(weights, site):
    with (site.directory / "calls").open("a") as calls:
        calls.write(".")
        noise = np.random.normal(size=weights["w"].shape) * calls.tell()
    if mode == "kill" and (site.round, site.index) == (2, 1):
        sys.addaudithook(kill_before_residual)
    return {"w": weights["w"] + noise + random.random()}, 1 + hash(site.name) % 100

trial = simulate(
    {"w": np.zeros((64, 256), "f4")},
    train=train,
    test=lambda weights: {"mean": weights["w"].mean() + random.random()},
    sites=3,
    rounds=3,
    compression="Int8",
    workers=int(workers),
    directory=directory,
    resume=True,
)
Path(directory + ".json").write_text(json.dumps([row["test_mean"] for row in trial.history]))
trial.model.rename(directory + ".safetensors")
"""


def test_killed_trial_with_one_worker_matches_one_with_two(tmp_path):
    desk = Desk(tmp_path)
    (tmp_path / "script.py").write_text(SCRIPT)

    def run(*arguments):
        with (tmp_path / "output").open("w") as output:
            command = [sys.executable, "script.py", *arguments]
            return subprocess.call(
                command, cwd=tmp_path, env=desk.environment, stderr=output, timeout=PATIENCE
            )

    assert run("killed", "1", "kill") == -signal.SIGKILL, desk.output
    desk.wait_until(lambda: not desk.processes())
    assert run("killed", "1", "finish") == 0, desk.output
    assert run("whole", "2", "finish") == 0, desk.output

    scores = json.loads((tmp_path / "whole.json").read_text())
    assert len(set(scores)) == 4
    assert json.loads((tmp_path / "killed.json").read_text()) == scores
    whole = load_file(tmp_path / "whole.safetensors")["w"]
    assert load_file(tmp_path / "killed.safetensors")["w"].tobytes() == whole.tobytes()

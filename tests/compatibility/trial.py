"""The folder of a ``simulate`` that has gone back once, with the files of its store.

Up to 0.11.0, that store was a server. Its credentials were made for the recording and protect nothing.
"""

import os
import subprocess
from pathlib import Path

from compatibility.federations import PATIENCE
from compatibility.scenarios import update

# A needless reset changes the model, so the result also shows whether the site kept its records.
TRAINER = """
import json, os, pathlib
from gradsharding.client import load
from gradsharding.numpy import save_update
settings = json.loads(pathlib.Path(os.environ["GRADSHARDING_SETTINGS"]).read_text())
step = settings.get("step", 1) + (100 if os.environ["GRADSHARDING_RESET_STATE"] else 0)
model = load(os.environ["GRADSHARDING_MODEL"])
trained = {name: tensor + step for name, tensor in model.items()}
save_update(trained, os.environ["GRADSHARDING_UPDATE"], num_examples=1)
"""
FINAL_MODEL = "trial/model.safetensors"


def simulate(python, folder, rounds):
    """Start or resume the trial in ``folder``, and run it to its end."""
    options = ["--sites", "2", "--rounds", str(rounds), "--exec", "python train.py", "--resume"]
    command = ["-m", "gradsharding", "simulate", "initial.safetensors"]
    return run_python(python, folder, *command, *options)


def run_python(python, folder, *arguments, **variables):
    done = subprocess.run(
        [python, *arguments],
        cwd=folder,
        env={"PATH": f"{Path(python).parent}{os.pathsep}{os.environ['PATH']}", **variables},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def files_in(folder):
    # Not every *.log: the store's database keeps its newest entries in such files.
    logs = {*folder.glob("trial/*.log"), *folder.glob("trial/*/*.log")}
    return {
        file.relative_to(folder).as_posix(): file.read_bytes()
        for file in folder.rglob("*")
        if file.is_file() and file not in logs
    }


def restore_files(files, folder):
    for name, body in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(body)


def record(release):
    """Save the folder after round 3, without its logs, and the model that round 4 gives."""
    folder = release.scratch / "desk"
    folder.mkdir()
    (folder / "initial.safetensors").write_bytes(update(9))
    (folder / "train.py").write_text(TRAINER)
    simulate(release.python, folder, 2)
    with (folder / "trial/series.yaml").open("a") as file:
        file.write("  discardedRounds: [2]\n  trainerSettings: {step: 4}\n")
    simulate(release.python, folder, 3)
    files = files_in(folder)
    simulate(release.python, folder, 4)
    return {"files": files, "model": (folder / FINAL_MODEL).read_bytes()}

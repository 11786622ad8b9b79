"""A trial of Python functions, with a custom method's file and state."""

from compatibility.trial import FINAL_MODEL, files_in, run_python

PROGRAM = """
import sys
import numpy as np
from gradsharding.trials import simulate

RATE = 0.25
TARGETS = [2, 6]
CONFIG = {"steps": 2, "labels": {"cat", "dog"}}


class Args:
    pass


args = Args()
args.examples = 10


def descend(value, target):
    return value + RATE * (target - value)


def train(weights, site):
    for _ in range(CONFIG["steps"]):
        weights["w"] = descend(weights["w"], TARGETS[site.index])
    return weights, args.examples


def test(weights):
    return {"loss": float(abs(weights["w"] - 4).mean())}


# Heavy-ball momentum.
def momentum(deltas, shares, state, *, decay=0.9):
    state[0] = decay * state[0] + shares @ deltas  # in place
    return state[0]


if __name__ == "__main__":
    simulate(
        {"w": np.zeros(4, np.float32)},
        train=train,
        test=test,
        sites=2,
        rounds=int(sys.argv[1]),
        method=momentum,
        parameters={"decay": 0.5},
        workers=1,
    )
"""


def resume(python, folder):
    """Run round 3, and return the warnings."""
    program = folder / "study.py"
    program.write_text(program.read_text().replace("workers=1,", "workers=1, resume=True,"))
    return run_python(python, folder, "study.py", "3").stderr


def record(release):
    """Save the folder after round 2, and the model that round 3 gives."""
    folder = release.scratch / "notebook"
    folder.mkdir()
    (folder / "study.py").write_text(PROGRAM)
    run_python(release.python, folder, "study.py", "2")
    files = files_in(folder)
    warnings = resume(release.python, folder)
    assert not warnings, warnings
    return {"files": files, "model": (folder / FINAL_MODEL).read_bytes()}

"""Run a script that defines ``train`` as a trial of two sites and one round."""

import subprocess
import sys
from textwrap import dedent

from gradsharding.client import load

MAIN = """
if __name__ == "__main__":
    import numpy
    from gradsharding.trials import simulate

    initial = {{"w": numpy.zeros(1)}}
    trial = simulate(initial, train=train, sites=2, rounds=1, workers={workers}, directory="trial")
    print(trial.model)
"""


def run_script(script, folder, workers=1):
    """Return the completed process, whose last line is the path of the final model."""
    (folder / "script.py").write_text(dedent(script) + MAIN.format(workers=workers))
    command = [sys.executable, "script.py"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def model_of(script, folder, workers=1):
    """Return the only weight of the final model. The trial must end without a warning."""
    done = run_script(script, folder, workers)
    assert done.returncode == 0, done.stderr
    assert "warning" not in done.stderr.lower()
    return load(folder / done.stdout.splitlines()[-1])["w"].item()

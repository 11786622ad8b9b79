"""A trial of a Flower app: the configs that travel with its model, and each site's state.

The app's result depends on both. Continuing it needs Flower, so the test is in
``tests/integration/site/flower_apps``.
"""

import json
import shutil

from compatibility.frozen import ROOT
from compatibility.trial import files_in, run_python

APP = "tests/integration/site/flower_apps/messages"
# Flower would report each run to its makers, and bytecode does not belong in a recording.
VARIABLES = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "PYTHONDONTWRITEBYTECODE": "1",
}


def arguments(rounds):
    options = ["--sites", "2", "--max-trainers", "1", "--rounds", str(rounds), "--resume"]
    return ["simulate", "--flower", "app", "--run-config", "strategy='FedProx'", *options]


def record(release):
    """Save the folder after round 2, and the result that ``main()`` gets after round 3."""
    folder = release.scratch / "flower"
    shutil.copytree(release.root / APP, folder / "app")
    python = release.interpreter("flower-env", libraries=ROOT / ".venv-flower")
    run_python(python, folder, "-m", "gradsharding", *arguments(2), **VARIABLES)
    files = files_in(folder)
    run_python(python, folder, "-m", "gradsharding", *arguments(3), **VARIABLES)
    return {"files": files, "result": json.loads((folder / "result.json").read_text())}

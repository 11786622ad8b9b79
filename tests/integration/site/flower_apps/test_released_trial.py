"""The trial of a Flower app that a release started continues with this tree."""

import json

import pytest
from compatibility import flower_trial
from compatibility.frozen import load, releases_with
from compatibility.trial import restore_files

RECORDING = "flower-trial.json"
pytestmark = pytest.mark.framework


@pytest.mark.xdist_group("frozen-trial")  # all recordings have the same port
@pytest.mark.parametrize("release", releases_with(RECORDING))
def test_trial_keeps_its_configs_and_the_state_of_its_sites(python, release, tmp_path):
    saved = load(release, RECORDING)
    restore_files(saved["files"], tmp_path)

    python.run(tmp_path, "-m", "gradsharding", *flower_trial.arguments(3))

    result = json.loads((tmp_path / "result.json").read_text())
    # The last bits of the app's matrix products depend on the CPU.
    assert result["model"] == pytest.approx(saved["result"]["model"], abs=1e-6)
    assert result["train"]["3"]["calls"] == saved["result"]["train"]["3"]["calls"] > 2

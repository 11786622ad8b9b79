"""Change the function or the retention of a real trial."""

import re
import time
from pathlib import Path

import numpy as np
import pytest
from support.trials import Desk

from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.session.series_file import SETTLE_SECONDS
from gradsharding.client import load
from gradsharding.numpy import save_update
from gradsharding.trials import TrialFailed, simulate

pytestmark = pytest.mark.server


def run(directory, wrong_round=None, **options):
    """In the wrong round, the first site to train takes a step of 100, and the second crashes."""
    crashed = str(directory.with_name("crashed"))

    def train(weights, site):
        step = 1
        if site.round == wrong_round:
            Path(crashed).touch(exist_ok=False)
            step = 100
        trained = {name: tensor + step for name, tensor in weights.items()}
        return trained, 1, {"head": float(trained["head"][0])}

    initial = {"w": np.zeros(2, "f4"), "head": np.zeros(2, "f4")}
    return simulate(
        initial, train=train, sites=2, rounds=2, workers=1, directory=directory, **options
    )


@pytest.mark.parametrize(
    ("wrong_round", "options"),
    [
        (2, {"exclude": ["head"]}),
        pytest.param(1, {"exclude": ["head"]}, marks=pytest.mark.soak),
        pytest.param(2, {"compression": "Int8"}, marks=pytest.mark.soak),
    ],
)
def test_open_round_is_trained_again(tmp_path, caplog, wrong_round, options):
    with pytest.raises(TrialFailed, match="FileExistsError"):
        run(tmp_path / "trial", wrong_round, **options)
    assert "changed" not in caplog.text

    trial = run(tmp_path / "trial", **options)

    assert load(trial.model)["w"].tolist() == pytest.approx([2, 2])
    assert [row["train_head"] for row in trial.history] == pytest.approx([1, 2])
    assert re.search(rf"training code .*\(wrong_round\).* round {wrong_round}", caplog.text)


def test_finished_trial_keeps_its_results_until_it_is_overwritten(tmp_path, caplog):
    run(tmp_path / "trial")
    run(tmp_path / "trial")
    assert "changed" not in caplog.text

    for _ in range(2):
        with pytest.raises(UsageError, match=r"wrong_round.*report\.json.*`overwrite`"):
            run(tmp_path / "trial", 3)
    assert load(tmp_path / "trial/model.safetensors")["w"][0] == 2

    caplog.clear()
    trial = run(tmp_path / "trial", 3, overwrite=True, method="FedMedian")
    assert trial.report.method == "FedMedian"
    assert "changed" not in caplog.text


@pytest.mark.soak
def test_command_notices_an_edit_of_a_helper(tmp_path):
    save_update({"w": np.zeros(2, "f4")}, tmp_path / "initial.safetensors", num_examples=None)
    (tmp_path / "steps.py").write_text("def step(site): return [100][site.index]")
    (tmp_path / "train.py").write_text(
        "import steps\ndef train(weights, site): return {'w': weights['w'] + steps.step(site)}, 1"
    )
    command = ["initial.safetensors", "--sites", "2", "--function", "train.py:train"]
    desk = Desk(tmp_path)
    try:
        desk.simulate(*command, "--rounds", "1", "--max-trainers", "1", status=3)
        (tmp_path / "steps.py").write_text("def step(site): return 1")
        assert "(steps.step)" in desk.simulate(*command, "--rounds", "1")
        assert load(tmp_path / "trial/model.safetensors")["w"][0] == 1

        (tmp_path / "steps.py").write_text("# Constant.\ndef step(site): return 1")
        assert "warning" not in desk.simulate(*command, "--rounds", "2")
    finally:
        desk.close()


SCRIPT = """
import os, time
from pathlib import Path
from gradsharding.client import Federation, load

name = os.environ["GRADSHARDING_SITE"]
invitation, state = os.environ["GRADSHARDING_INVITATION"], os.environ["GRADSHARDING_STATE_DIR"]
with Federation(urls=invitation, state_dir=state) as federation:
    while not federation.wait().has_ended:
        if STEP == 100 and name == "site-1":
            while not Path("uploaded").exists():
                time.sleep(0.1)
            raise SystemExit(1)
        federation.download(f"{name}.safetensors")
        trained = {"w": load(f"{name}.safetensors")["w"] + STEP}
        federation.upload(trained, num_examples=1)
        Path("uploaded").touch()
"""


@pytest.mark.soak
def test_edited_script_trains_the_open_round_again(tmp_path):
    save_update({"w": np.zeros(2, "f4")}, tmp_path / "initial.safetensors", num_examples=None)
    command = ["initial.safetensors", "--sites=2", "--rounds=1", "--script", "python script.py"]
    desk = Desk(tmp_path)
    try:
        (tmp_path / "script.py").write_text(f"STEP = 100{SCRIPT}")
        desk.simulate(*command, status=3)
        (tmp_path / "script.py").write_text(f"STEP = 1{SCRIPT}")
        assert "trains again" in desk.simulate(*command)
        assert load(tmp_path / "trial/model.safetensors")["w"][0] == 1
    finally:
        desk.close()


@pytest.mark.soak
def test_retention_that_is_added_during_a_run_frees_the_disk(tmp_path):
    series = tmp_path / "series.yaml"
    model_bytes = 4_000_000

    def train(weights, site):
        if site.round == 5:
            series.write_text(f"{series.read_text()}  retention: {{rounds: 2}}\n")
        if site.round == 6:
            time.sleep(2 * SETTLE_SECONDS)  # The runner has seen the edit, and lets it settle.
        return {"w": np.random.default_rng().random(len(weights["w"]))}, 1

    initial = {"w": np.zeros(model_bytes // 8)}
    simulate(initial, train=train, sites=1, rounds=7, workers=1, directory=tmp_path)

    stored = sum(file.stat().st_size for file in (tmp_path / "store/data").iterdir())
    assert model_bytes < stored < 8 * model_bytes  # of 15 models and updates

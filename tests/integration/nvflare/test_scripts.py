"""Run scripts that import ``gradsharding.nvflare.client`` as the invited sites of trials."""

import json
import os
import shlex
import subprocess
from pathlib import Path

import numpy as np
import pytest
from install.environments import block
from support.address_check import guarded_path

from gradsharding.client import load

ROOT = Path(__file__).parents[3]
NVFLARE = ROOT / ".venv-nvflare"
GUIDE = "docs/guides/nvflare.md"
pytestmark = [
    pytest.mark.framework,
    pytest.mark.skipif(not (NVFLARE / "ready").exists(), reason="no NVFlare here: make nvflare"),
    pytest.mark.timeout(1000),
]
SOURCES = [ROOT / "operator", ROOT / "reducer_image"]
KILLED_ONCE = """
import os, signal
import gradsharding.nvflare.client as flare

flare.init()
while flare.is_running():
    model = flare.receive()
    if model.current_round == 1 and flare.get_site_name() == "site-1" and os.path.exists("kill"):
        os.remove("kill")
        os.kill(os.getpid(), signal.SIGKILL)
    flare.send(flare.FLModel(params={"w": model.params["w"] + 10**model.current_round}))
"""
OWN_HEAD = """
import numpy as np
from nvflare.client import FLModel

def result(site):
    change = {"body": np.full(2, float(site)), f"head{site}": np.ones(2)}
    meta = {"NUM_STEPS_CURRENT_ROUND": 9 ** (site - 1)}
    return FLModel(params=change, params_type="DIFF", metrics={"loss": 1.0}, meta=meta)

if __name__ == "__main__":
    import gradsharding.nvflare.client as flare

    flare.init()
    while flare.is_running():
        print("training round", flare.receive().current_round)
        flare.send(result(int(flare.get_site_name().removeprefix("site-"))))
"""
ON_NVFLARE = """
import numpy as np
from nvflare.app_common.workflows.base_fedavg import BaseFedAvg
from train import result

np.savez("nvflare.npz", **BaseFedAvg.aggregate_fn([result(1), result(2)]).params)
"""


@pytest.fixture(autouse=True)
def _in_nvflare_environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{NVFLARE}/bin{os.pathsep}{ROOT}/.venv/bin", prepend=os.pathsep)
    monkeypatch.setenv("PYTHONPATH", guarded_path(*SOURCES))


def shell(commands, status=0):
    done = subprocess.run(["bash", "-ec", commands], capture_output=True, text=True, timeout=900)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stderr


def simulate_steps(library, options, path=SOURCES):
    """Run two rounds, each of which adds (1 * 3 + 2 * 6) / 3 = 5 to the weights."""
    np.savez("initial.npz", w=np.zeros((64, 256), np.float32), count=np.array(7))
    program = str(Path(__file__).with_name("stepping_site.py"))
    script = shlex.join(["env", f"PYTHONPATH={guarded_path(*path)}", "python", program, library])
    shell(
        f"gradsharding simulate initial.npz --rounds 2 --setting step=3 {options} "
        f"--script {shlex.quote(script)}"
    )
    return load("trial/model.safetensors")


def read(file):
    return json.loads(Path(file).read_text())


def test_guide_learns_the_labels():
    Path("train.py").write_text(block(GUIDE, "flare.init()"))
    assert "warning" not in shell(block(GUIDE, "gradsharding simulate"))
    np.testing.assert_allclose(load("trial/model.safetensors")["numpy_key"], range(8), atol=0.1)


@pytest.mark.parametrize("uses_opacus", [False, True])
def test_killed_script_resumes_without_repeating_a_round(uses_opacus):
    Path("opacus.py").touch()
    Path("train.py").write_text("import opacus\n" * uses_opacus + KILLED_ONCE)
    Path("kill").touch()
    np.savez("initial.npz", w=np.zeros(4))
    command = "gradsharding simulate initial.npz --sites 2 --rounds 3 --script 'python train.py'"
    assert "Opacus" not in shell(command, status=3)
    assert ("after round 0" in shell(f"{command} --resume")) == uses_opacus
    np.testing.assert_array_equal(load("trial/model.safetensors")["w"], [111] * 4)


def simulate_own_heads(options, status=0):
    """Return a round's warnings, its model, and the model of NVFlare's aggregation."""
    Path("train.py").write_text(OWN_HEAD)
    np.savez("initial.npz", body=np.zeros(2), head1=np.zeros(2), head2=np.zeros(2))
    shell(shlex.join(["python", "-c", ON_NVFLARE]))
    command = "gradsharding simulate initial.npz --sites 2 --rounds 1 --script 'python train.py'"
    warnings = shell(f"{command} {options}", status)
    if status != 0:
        return warnings, None, None
    with np.load("nvflare.npz") as theirs:
        return warnings, load("trial/model.safetensors"), dict(theirs)


def test_heads_that_would_move_less_than_in_nvflare_are_refused():
    errors, _, _ = simulate_own_heads("", status=3)
    assert "DIFF omits" in errors
    assert "'head1'" in errors or "'head2'" in errors


def test_zeros_for_the_other_heads_count_as_no_change():
    zeros = '{"head1": np.zeros(2), "head2": np.zeros(2), "body"'
    Path("train.py").write_text(OWN_HEAD.replace('{"body"', zeros))
    np.savez("initial.npz", body=np.zeros(2), head1=np.zeros(2), head2=np.zeros(2))
    shell("gradsharding simulate initial.npz --sites 2 --rounds 1 --script 'python train.py'")
    model = load("trial/model.safetensors")
    assert [model["head1"][0], model["head2"][0]] == pytest.approx([0.1, 0.9])


def test_frozen_tensor_that_every_site_omits_is_quiet():
    Path("train.py").write_text(OWN_HEAD.replace(', f"head{site}": np.ones(2)', ""))
    np.savez("initial.npz", body=np.zeros(2), frozen=np.array([0.1, 0.7], np.float32))
    command = "gradsharding simulate initial.npz --sites 2 --rounds 2 --script 'python train.py'"
    assert "DIFF" not in shell(command)
    assert load("trial/model.safetensors")["body"].tolist() == pytest.approx([3.8, 3.8])


def test_script_with_excluded_heads_is_only_warned_that_it_trains_the_final_model():
    warnings, ours, theirs = simulate_own_heads("--exclude 'head*' --evaluation")
    np.testing.assert_allclose(ours["body"], theirs["body"])
    assert "DIFF" not in warnings
    assert "is_evaluate" in warnings
    (log,) = Path("trial").rglob("site-0.log")
    assert log.read_text().count("training round 0") == 2


def test_compressed_series_averages_weights_and_differences_and_scores_every_model():
    model = simulate_steps("numpy", "--sites 3 --compression Int8 --evaluation")
    np.testing.assert_allclose(model["w"], 10, atol=0.05)
    assert read("site-1.json") == [["train", 0, 2], ["train", 1, 2], ["validate", 1, 2]]
    scores = [row["metrics"]["mean"]["mean"] for row in read("trial/report.json")["evaluations"]]
    assert scores == pytest.approx([0, 5, 10], abs=0.05)


def test_script_only_validates_in_a_series_without_rounds():
    simulate_steps("numpy", "--sites 2 --rounds 0")
    assert read("site-1.json") == [["validate", 0, 0]]
    (scores,) = read("trial/report.json")["evaluations"]
    assert list(scores["metrics"]["mean"]["sites"].values()) == [0, 0]


def test_pytorch_script_receives_and_sends_its_own_tensors():
    torch = list(ROOT.glob(".venv-torch/lib/*/site-packages"))
    if not torch:
        pytest.skip("no PyTorch here: make nvflare")
    model = simulate_steps("torch", "--members site-1,site-2", [*SOURCES, *torch])
    np.testing.assert_array_equal(model["w"], np.full((64, 256), 10, np.float32), strict=True)
    assert model["count"] == 7
    assert read("site-2.json") == [["train", 0, 2], ["train", 1, 2]]


@pytest.mark.parametrize(
    ("variables", "call", "named"),
    [
        ("", "init()", "GRADSHARDING_INVITATION"),
        ("", "init(rank=1)", "ranks"),
        ("WORLD_SIZE=2", "init()", "ranks"),
        ("GRADSHARDING_ROSTER=abc", "init()", "secure aggregation"),
        ("", "init(tensors='jax')", "jax"),
        ("", "init(config_file='job.json')", "job.json"),
        ("", "patch(None)", "federate"),
    ],
)
def test_unsupported_setup_is_rejected(variables, call, named):
    program = f"import gradsharding.nvflare.client as flare; flare.{call}"
    error = shell(f'{variables} python -c "{program}"', status=1).splitlines()[-1]
    assert "SettingsError" in error
    assert named in error

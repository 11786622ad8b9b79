"""Run two apps with ``--flower``, and compare them with Flower's own strategies."""

import json
import shlex
import shutil
import signal
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import yaml
from safetensors.numpy import load_file

HERE = Path(__file__).parent
MESSAGES = HERE / "messages"
LEGACY = HERE / "legacy"
CLI = ("-m", "gradsharding")
OF_SERVER = ["server_loss", "server_rounds/0", "server_rounds/1"]
pytestmark = pytest.mark.framework


@pytest.fixture
def on_flower(python, tmp_path_factory):
    def run(app, **config):
        folder = tmp_path_factory.mktemp("on-flower")
        python.run(folder, HERE / "programs/on_flower.py", app, json.dumps(config))
        return result_in(folder)

    return run


@pytest.fixture
def simulate(python, tmp_path):
    return partial(python.run, tmp_path, *CLI, "simulate", "--resume", "--sites", "3", "--flower")


def result_in(folder):
    return json.loads((folder / "result.json").read_text())


def scored_metrics(folder):
    report = json.loads((folder / "trial/report.json").read_text())
    return [sorted(evaluation["metrics"]) for evaluation in report["evaluations"]]


def assert_close(ours, flowers):
    if isinstance(flowers, dict):
        assert ours.keys() == flowers.keys()
        for name in flowers:
            assert_close(ours[name], flowers[name])
    else:
        assert ours == pytest.approx(flowers, rel=1e-5, abs=1e-6)


def test_message_app_agrees_with_flower(simulate, on_flower, tmp_path):
    simulate(MESSAGES, "--run-config", "strategy='FedProx'")
    assert_close(result_in(tmp_path), on_flower(MESSAGES, strategy="FedProx"))
    both = ["loss", "round", *OF_SERVER]
    assert scored_metrics(tmp_path) == [OF_SERVER, both, both]


def test_clients_score_the_model_of_a_trial_without_rounds(simulate, tmp_path):
    simulate(MESSAGES, "--rounds", "0")
    assert scored_metrics(tmp_path) == [["loss", "round", *OF_SERVER]]


@pytest.mark.parametrize("strategy", ["FedAdagrad", "FedMedian", "Bulyan"])
def test_other_strategies_give_flowers_model(simulate, on_flower, tmp_path, strategy):
    simulate(MESSAGES, "--run-config", f"strategy='{strategy}'", "--min-clients", "3")
    assert_close(result_in(tmp_path)["model"], on_flower(MESSAGES, strategy=strategy)["model"])


def test_app_that_draws_a_seed_resumes_with_a_setting(simulate, on_flower, tmp_path):
    app = shutil.copytree(MESSAGES, tmp_path / "app")
    code = app / "messages_app.py"
    code.write_text(code.read_text().replace('{"scale"', '{"seed": os.getpid(), "scale"'))
    simulate(app, "--rounds", "1")
    assert "trainerSettings" in simulate(app, "--rounds", "2", status=2)
    file = tmp_path / "trial/series.yaml"
    series = yaml.safe_load(file.read_text())
    series["spec"]["trainerSettings"] = {"seed": 1}
    file.write_text(yaml.safe_dump(series))
    simulate(app, "--rounds", "2")
    assert_close(result_in(tmp_path), on_flower(MESSAGES))


@pytest.mark.parametrize("strategy", ["FedAvgM", "FedTrimmedAvg"])
def test_legacy_app_agrees_with_flower(simulate, on_flower, tmp_path, strategy):
    """The second strategy has no initial parameters, so a client supplies them."""
    simulate(LEGACY, "--run-config", f"strategy='{strategy}'", "--buffers", "none")
    assert_close(result_in(tmp_path), on_flower(LEGACY, strategy=strategy))
    assert scored_metrics(tmp_path) == [[], ["loss"], ["loss"]]
    model = "MODEL " if strategy == "FedTrimmedAvg" else ""
    assert f"init {model}s3://" in (tmp_path / "trial/real-bucket.txt").read_text()


def test_noise_on_unnamed_arrays_needs_buffers(simulate, tmp_path):
    options = (LEGACY, "--run-config", "strategy='FedAvg'", "--max-trainers", "1")
    simulate(*options, "--rounds", "1")
    file = tmp_path / "trial/series.yaml"
    series = yaml.safe_load(file.read_text())
    series["spec"]["template"]["aggregation"] = {
        "weighting": "Uniform",
        "clipping": {"maxNorm": 1},
        "noise": {"multiplier": 1, "secretName": "noise"},
    }
    file.write_text(yaml.safe_dump(series))
    output = simulate(*options, "--rounds", "2", status=2, GRADSHARDING_NOISE_SECRET="5e" * 32)
    assert "--buffers" in output


def test_failed_and_extended_trial_equals_an_uninterrupted_run(simulate, on_flower, tmp_path):
    options = ("--run-config", "strategy='FedYogi'", "--max-trainers", "1")
    (tmp_path / "spoil-1").touch()
    simulate(MESSAGES, *options, status=3)
    (tmp_path / "spoil-1").unlink()
    assert not (tmp_path / "result.json").exists()
    assert "--run-config" in simulate(MESSAGES, *options, "--run-config", "fails=true", status=2)
    simulate(MESSAGES, *options, "--rounds", "3")
    assert_close(result_in(tmp_path), on_flower(MESSAGES, strategy="FedYogi", rounds=3))


def test_going_back_empties_the_state(simulate, tmp_path):
    options = ("--exclude", "block3", "--best", "server_loss", "--max-trainers", "1")
    simulate(MESSAGES, *options)
    series = tmp_path / "trial/series.yaml"
    series.write_text(series.read_text().replace("\nspec:\n", "\nspec:\n  discardedRounds: [2]\n"))
    assert "context.state" in simulate(MESSAGES, *options, "--rounds", "3")
    assert result_in(tmp_path)["train"]["3"]["calls"] == 1
    assert (tmp_path / "trial/best/model.safetensors").exists()


def test_sampled_and_compressed_trial_outlasts_failed_evaluations(simulate, tmp_path):
    config = "fraction=0.7 fails=true rounds=3"
    output = simulate(MESSAGES, "--run-config", config, "--compression", "Int8")
    assert "no test set here" in output
    assert "2 of 3 sites" in output
    result = result_in(tmp_path)
    assert result["evaluate"] == {}
    assert result["server"]["3"]["loss"] < result["server"]["0"]["loss"] / 2


def test_secure_trial_learns_and_warns_of_state(simulate, tmp_path):
    assert "context.state" in simulate(MESSAGES, "--secure")
    result = result_in(tmp_path)
    assert result["train"]["2"]["calls"] == 3
    assert result["server"]["2"]["loss"] < result["server"]["0"]["loss"] / 2


@pytest.mark.xdist_group("seaweedfs")
def test_invited_sites_agree_with_flower_after_a_kill(python, on_flower, seaweedfs, tmp_path):
    bucket = seaweedfs.create_bucket("flower-bridge")
    keys = {
        "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
        "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
    }
    coordinator = partial(python.run, tmp_path, *CLI, **keys)
    site = partial(python.start, tmp_path, "-m")
    target = (f"s3://{bucket.name}/study/", "--endpoint", seaweedfs.endpoint)
    init = ("init", "--flower", MESSAGES, *target, "--members", "a,b,c")
    coordinator(*init)
    printed = coordinator(*init).splitlines()  # although the app draws another model
    assert not (tmp_path / "result.json").exists()
    joins = [shlex.split(line) for line in printed if line.startswith("gradsharding join")]
    coordinator("invite", "series.yaml", "--all")
    runner = python.start(tmp_path, *CLI, "run", "series.yaml", **keys)

    without_partition = joins[0][: joins[0].index("--node-config")]
    assert "--node-config" in python.finish(site(*without_partition), status=3)
    (tmp_path / "kill-0-in-2").touch()
    killed, *others = [site(*join) for join in joins]
    python.finish(killed, status=-signal.SIGKILL)
    assert "scale=1.0 server-round=2" in python.finish(site(*joins[0]))
    for process in (*others, runner):
        python.finish(process)

    final = load_file(tmp_path / "a/model.safetensors")
    vector = np.concatenate([final[f"block{index}"] for index in range(12)])
    assert_close(vector.tolist(), on_flower(MESSAGES)["model"])

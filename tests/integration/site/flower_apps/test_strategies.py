"""A trial runs an app's metric functions and its strategy subclass, as Flower's server would."""

import json
from pathlib import Path

import pytest
import yaml
from safetensors.numpy import load_file

HERE = Path(__file__).parent
APP = HERE / "strategies"
REACTS = "recorded before round 1"
pytestmark = pytest.mark.framework


@pytest.fixture
def on_flower(python, tmp_path_factory):
    def run(traits, base="FedAvg"):
        folder = tmp_path_factory.mktemp("on-flower")
        python.run(folder, HERE / "programs/on_flower.py", APP, "{}", TRAITS=traits, BASE=base)
        return json.loads((folder / "result.json").read_text(), parse_float=roughly)

    return run


@pytest.fixture
def simulate(python, tmp_path):
    def run(traits, *options, base="FedAvg", workers=1, status=0):
        command = ["-m", "gradsharding", "simulate", "--sites", "3", "--flower", APP, *options]
        command.append("--resume")
        if workers is not None:
            command += ["--max-trainers", str(workers)]
        return python.run(tmp_path, *command, status=status, TRAITS=traits, BASE=base)

    return run


def roughly(text):
    return pytest.approx(float(text), rel=1e-5)


def result_in(folder):
    return json.loads((folder / "result.json").read_text())


def final_model(folder):
    arrays = load_file(folder / "trial/model/model.safetensors")
    return [value for name in sorted(arrays) for value in arrays[name].tolist()]


@pytest.mark.parametrize(
    ("traits", "base"),
    [("subclass functions", "MultiKrum"), ("legacy subclass", "FedAvg"), ("", "FedMedian")],
)
def test_checkpoints_and_metrics_are_flowers(simulate, on_flower, tmp_path, traits, base):
    output = simulate(traits, "--min-clients", "3", base=base, workers=2)
    result = result_in(tmp_path)
    assert result == on_flower(traits, base)
    assert result["train"]["1"]["listed"] == pytest.approx(1)
    assert REACTS not in output
    assert not list(tmp_path.glob("trial/sites/.strategy/**/site-*"))


def test_second_run_of_fedavgm_keeps_its_metrics_and_sees_no_edit(simulate, on_flower, tmp_path):
    flowers = on_flower("functions", "FedAvgM")
    for _ in range(2):
        output = simulate("functions", "--buffers", "none", base="FedAvgM")
        assert result_in(tmp_path)["train"] == flowers["train"]
        assert "epsilon=4.5" in output
        assert "your edit" not in output


@pytest.mark.parametrize("api", ["functions", "legacy"])
def test_timestamps_pass_and_failing_metric_function_only_warns(simulate, on_flower, tmp_path, api):
    output = simulate(f"{api} timestamps bad-function")
    assert REACTS not in output
    assert output.count("KeyError('accuracy')") == 1
    result = result_in(tmp_path)
    assert result["evaluate"] == on_flower(api)["evaluate"]
    assert result["train"]["3"]["epsilon"] == pytest.approx((25 + 105 + 225) / 90)


def test_lowered_lr_stops_the_trial_until_it_is_a_setting(simulate, tmp_path):
    assert "round 2 now has lr=0.25 instead of lr=1.0" in simulate("lowers-lr", status=3)
    file = tmp_path / "trial/series.yaml"
    series = yaml.safe_load(file.read_text())
    series["spec"]["trainerSettings"] = {"lr": 0.25}
    file.write_text(yaml.safe_dump(series))
    assert REACTS not in simulate("lowers-lr")
    assert result_in(tmp_path)["models"]["3"] == final_model(tmp_path)


def test_config_that_exits_after_a_result_stops_the_trial(simulate):
    output = simulate("subclass stops-early", "--method", "FedAvg", status=3)
    assert "round 2 now raises SystemExit(0)" in output


def test_subclass_that_has_lost_its_best_score_resumes_only_with_consent(simulate, tmp_path):
    command = ("subclass saves-best", "--setting", "lr=0.5", "--rounds")
    for _ in range(2):
        simulate(*command, "1")
    output = simulate(*command, "2", status=2)
    assert (tmp_path / "best").read_text() == "1"
    marker = "trial/sites/.strategy/remembered"
    assert marker in output
    (tmp_path / marker).unlink()
    simulate(*command, "2")
    assert (tmp_path / "best").read_text() == "2"


def test_change_of_one_bit_stops_the_trial_until_it_gets_a_method(simulate, on_flower, tmp_path):
    for _ in range(2):
        output = simulate("legacy subclass nudges", status=3)
        assert "in round 3" in output
        assert "array '1'" in output
    output = simulate("legacy subclass nudges", "--method", "FedAvg")
    assert "evaluate runs without aggregate_fit" in output
    result = result_in(tmp_path)
    flowers = on_flower("legacy subclass")
    assert result["checkpoints"] == {}
    assert result["train"] == flowers["train"]
    assert final_model(tmp_path) == flowers["models"]["3"]


def test_resumed_subclass_repeats_its_unfinished_round(simulate, on_flower, tmp_path):
    assert "no room for the checkpoint" in simulate("subclass full-disk", status=3)
    output = simulate("subclass")
    assert "has lost" not in output
    assert REACTS not in output
    result = result_in(tmp_path)
    flowers = on_flower("subclass")
    for name in ("checkpoints", "lr", "steps"):
        del flowers[name]["1"]
    for name in ("checkpoints", "lr", "steps", "train", "evaluate"):
        assert result[name] == flowers[name]


def test_subclass_gets_no_reply_of_a_diverged_site(simulate, tmp_path):
    simulate("subclass diverges", "--rounds", "1")
    result = result_in(tmp_path)
    assert result["sites"] == {"1": [0, 1]}
    assert result["checkpoints"]["1"] == final_model(tmp_path) == [0.875, 0.875, 1.875, 1.875]


def test_trial_that_stops_early_leaves_no_replies(simulate, tmp_path):
    simulate("subclass", "--rounds", "9", "--best", "loss", "--patience", "1")
    *earlier, last = result_in(tmp_path)["checkpoints"].values()
    assert len(earlier) < 8
    assert last == final_model(tmp_path)
    assert not list(tmp_path.glob("trial/sites/.strategy/**/site-*"))


def test_subclass_follows_a_sampled_and_compressed_series_back(simulate, tmp_path):
    options = ("--sample", "2", "--compression", "Int8", "--exclude", "1", "--setting", "lr=0.5")
    simulate("subclass", *options, "--rounds", "2")
    first = result_in(tmp_path)["checkpoints"]["1"]
    file = tmp_path / "trial/series.yaml"
    series = yaml.safe_load(file.read_text())
    series["spec"]["discardedRounds"] = [2]
    file.write_text(yaml.safe_dump(series))
    simulate("subclass", *options, "--rounds", "3")
    result = result_in(tmp_path)
    last = result["checkpoints"]["3"]
    assert last == [*final_model(tmp_path)[:2], 1, 1]
    assert len(result["sites"]["3"]) == 2
    assert result["steps"] == {"3": pytest.approx(sum(last) - sum(first))}


def test_subclass_saves_the_models_of_secure_rounds(simulate, tmp_path):
    simulate("legacy subclass", "--secure", "--rounds", "2", workers=None)
    result = result_in(tmp_path)
    assert result["checkpoints"] == {"1": result["models"]["1"], "2": final_model(tmp_path)}
    assert result["train"]["2"]["listed"] == 1
    assert result["evaluate"]["2"]["loss"] == pytest.approx(sum(final_model(tmp_path)[:2]) + 2)


def test_subclass_is_stopped_only_if_it_changes_the_model(python, tmp_path):
    python.run(tmp_path, HERE / "programs/subclasses.py")
    assert result_in(tmp_path) == {
        "reorders": True,
        "tries_a_subset": True,
        "drops_a_reply": False,
        "reweights": False,
        "clips": False,
        "trims_more": False,
        "returns_nothing": False,
    }

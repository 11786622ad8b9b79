"""Which series each strategy becomes, and which apps are rejected. See ``programs/translations.py``."""

import json
from pathlib import Path

import pytest

pytestmark = [pytest.mark.framework, pytest.mark.xdist_group("flower-translation")]


@pytest.fixture(scope="module")
def cases(python, tmp_path_factory):
    folder = tmp_path_factory.mktemp("translations")
    python.run(folder, Path(__file__).parent / "programs/translations.py")
    return json.loads((folder / "cases.json").read_text())


@pytest.mark.parametrize(
    ("case", "reason", "way_out"),
    [
        ("subclass", "checkpoints", "--method FedAvgM"),
        ("subclass in init", "only simulate", "--method FedAvg"),
        ("stateful base", "keeps state", "--method FedAvgM"),
        ("two bases", "not just a subclass", "--method"),
        ("own loop", "start()", "--method FedAvg"),
        ("wrapper", "not just a subclass", "--method FedMedian"),
        ("4 TB of replies", "memory", "--method FedAvg"),
        ("adam", "bias", "--method FedAdam"),
        ("legacy adam", "bias", "--method FedAdam"),
        ("legacy bulyan", "one by one", "--method Bulyan"),
        ("fractions", "integer", "floating-point"),
        ("unknown", "QFedAvg", "--method FILE.py"),
        ("trees", "FedXgbBagging", "Flower's server"),
        ("privacy", "DifferentialPrivacy", "aggregation.noise"),
        ("wrapped privacy", "DifferentialPrivacy", "aggregation.noise"),
        ("legacy privacy", "DifferentialPrivacy", "aggregation.noise"),
        ("secagg", "SecAgg+", "--secure"),
        ("secagg mod", "SecAgg+", "--secure"),
        ("query handler", "query.default", "@app.train()"),
        ("own messages", "own messages", "adapter"),
        ("early stop", "should_stop", "Remove"),
        ("no strategy", "no rounds", "strategy.start"),
        ("crash", "ZeroDivisionError", "before its strategy"),
        ("message type", "train.warm", "config value"),
        ("site configs", "each site", "--node-config"),
        ("two records", "control", "Merge"),
        ("other arrays", "other arrays", "ClientApp"),
        ("no training", "round 1", "fraction"),
        ("no model", "no initial parameters", "MODEL"),
        ("wrong model", "model.npz", "omit"),
        ("unnamed optimizer", "FedYogi", "--buffers none"),
        ("unnamed custom", "custom method", "--buffers none"),
        ("two replied records", "2 ArrayRecords", "in one"),
        ("no weight", "num-examples", "whole number"),
    ],
)
def test_app_that_does_not_fit_is_rejected(cases, case, reason, way_out):
    assert reason in cases[case]["error"]
    assert way_out in cases[case]["error"]


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ("replaced subclass", {"lr": [1.0, 0.5, 0.25], "serverMomentum": 0.5}),
        ("subclass in trial", {"method": "FedAvg"}),
        ("replaced adam", {"method": "FedAdam", "serverLearningRate": 0.3}),
        ("legacy defaults", {"method": "FedAdagrad", "tau": 1e-9, "rounds": 1}),
        ("legacy krum", {"method": "MultiKrum", "keep": 3}),
        ("bulyan", {"method": "Bulyan", "byzantine": 1, "has_evaluation": True}),
        ("counter", {"dtype": "int64"}),
        ("no failures", {"min_clients": 8}),
        ("given model", {"sizes": list(range(1, 13))}),
        ("sample", {"sample": 3, "has_evaluation": False}),
        ("secure", {"sample": None, "has_evaluation": False}),
        ("flags", {"rounds": 7, "sample": 5, "beta": 0.1}),
        ("process", {"arrays_survive": True, "has_ray": False}),
    ],
)
def test_series_follows_the_strategy(cases, case, expected):
    found = cases[case] | cases[case].get("parameters", {})
    assert {name: found.get(name) for name in expected} == expected, found


@pytest.mark.parametrize(
    ("case", "named"),
    [
        ("replaced subclass", "checkpoints of Decaying"),
        ("manager", "ClientManager"),
        ("metric function", "train_metrics_aggr_fn"),
        ("sample", "min_available_nodes is 50"),
        ("secure", "would ask 3"),
        ("secure", "--evaluation"),
    ],
)
def test_translation_names_what_differs(cases, case, named):
    assert named in cases[case]["text"]


def test_telemetry_is_off_even_if_the_environment_enables_it(python, tmp_path):
    program = (
        "import gradsharding._site.flower_apps.site\n"
        "from flwr.common import event\n"
        "assert event.__globals__['FLWR_TELEMETRY_ENABLED'] == '0'"
    )
    python.run(tmp_path, "-c", program, FLWR_TELEMETRY_ENABLED="1")

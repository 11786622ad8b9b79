"""Read an app and its options, and explain mistakes, without Flower."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from gradsharding._site.flower_apps.project import read_app, spell_config
from gradsharding._tools.trials.python.arguments import check_signatures
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.cli import main
from gradsharding.errors import ResourceError
from gradsharding.sdk import UsageError

PROJECT = """
[tool.flwr.app]
components = {serverapp = "app:server", clientapp = "app:client"}
config = {lr = 0.1, fast = false, data.path = "here"}
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    monkeypatch.chdir(tmp_path)


def test_run_config_overrides_the_project():
    Path("more.toml").write_text("fast = true")
    app = read_app(Path(), ["""lr=1.0 data.path='C:\\a "b" c=d'""", "more.toml"], [])
    assert repr(app.run_config) == repr({"lr": 1.0, "fast": True, "data.path": 'C:\\a "b" c=d'})
    assert app.node_config == {}
    assert read_app(Path(), [spell_config(app.overrides)], []) == app


def test_node_config_expands_the_partition_in_a_trial_and_at_a_site():
    values = "client-id={partition-id} file='site={partition-id}.csv' fast=true"
    expected = {"client-id": 2, "file": "site=2.csv", "fast": True, "partition-id": 2}
    simulated = read_app(Path(), [], [values]).at_partition(2, 3)
    assert simulated.node_config == expected | {"num-partitions": 3}
    assert read_app(Path(), [], [values, "partition-id=2"]).node_config == expected


def test_run_config_may_be_saved_by_windows():
    Path("more.toml").write_text("lr = 0.5\n", encoding="utf-8-sig", newline="\r\n")
    assert read_app(Path(), ["more.toml"], []).overrides == {"lr": 0.5}


@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("simulate --sites 2", "MODEL"),
        ("simulate --sites 2 --flower client.py", "start_client"),
        ("simulate --sites 2 --flower . --run-config rate=1", "'rate'"),
        ("simulate --sites 2 --flower . --run-config lr=fast", "quotes"),
        ("simulate --sites 2 --flower . --run-config lr=[1]", "lr is a list"),
        ("simulate --sites 2 --flower . --run-config gone.toml", "gone.toml"),
        ("simulate --sites 2 --flower . --node-config partition-id=0", "all sites"),
        ("simulate --sites 2 --flower . --test a.py:b", "evaluate_fn"),
        ("simulate --sites 2 --flower . --exec python", "one of"),
        ("init --flower .", "s3://BUCKET"),
        ("init --flower . s3://bucket/study/", "--members"),
        ("join --exec python --node-config a=1", "needs --flower"),
        ("join --flower . --num-examples 3", "--num-examples"),
    ],
)
def test_mistake_is_explained(command, named, capsys):
    assert main(command.split()) == 2
    assert named in capsys.readouterr().err


@pytest.mark.skipif(find_spec("flwr") is not None, reason="Flower is installed")
@pytest.mark.parametrize("command", ["simulate --sites 2", "init s3://bucket/study/ --clients 2"])
def test_missing_flower_names_the_tested_version(command, capsys, monkeypatch):
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")  # so that both are restored
    monkeypatch.setenv("FLWR_DISABLE_UPDATE_CHECK", "1")
    assert main([*command.split(), "--flower", "."]) == 2
    tested = (Path(__file__).parents[4] / "requirements/flower.in").read_text().split()
    assert next(word for word in tested if word.startswith("flwr==")) in capsys.readouterr().err


def test_client_app_as_a_function_points_to_the_option():
    client_app = type("ClientApp", (), {"__module__": "flwr.clientapp.client_app"})
    with pytest.raises(UsageError, match="--flower"):
        check_signatures(client_app(), None, None)


def test_fedprox_points_to_fedavg():
    series = SeriesTemplate(bucket="b", prefix="p/", rounds=1, deadline_seconds=1, method="FedProx")
    with pytest.raises(ResourceError, match=r"FedAvg.*proximal"):
        series.render()

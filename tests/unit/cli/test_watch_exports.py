"""The exports of ``watch``, read back with TensorBoard and MLflow. ``make tracking`` runs them."""

import socket
from importlib.util import find_spec

import pytest
from support.watched_series import WatchedSeries

from gradsharding._tools.watching.scalars import Scalar

pytestmark = [
    pytest.mark.skipif(
        not (find_spec("tensorboard") and find_spec("mlflow")), reason="no trackers: make tracking"
    ),
    pytest.mark.filterwarnings("ignore:::(mlflow|tensorboard)"),
]

METRIC = "val/accuracy@1"
EXPECTED = {
    "training/loss": [(1, 1.0), (2, 0.5)],
    "sites/loss/east": [(1, 1.0), (2, 0.5)],
    "sites/loss/west": [(1, 1.0), (2, 0.5)],
    "round/updates": [(1, 2), (2, 2)],
    "evaluation/val - accuracy at 1/mean": [(0, 0.25), (2, 0.625)],
    "evaluation/val - accuracy at 1/worst": [(0, 0.25), (2, 0.5)],
    "evaluation/val - accuracy at 1/sites/east": [(0, 0.25), (2, 0.75)],
    "evaluation/val - accuracy at 1/sites/north": [(2, 0.5)],
}


@pytest.fixture(autouse=True)
def _local_mlflow(monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")


@pytest.fixture
def watch_with_restarts(bucket, command, tmp_path):
    """Watch a series of one round, extend it by another, and watch it twice more."""

    def watch(*options):
        for number in (1, 2):
            spec = {"rounds": number, "evaluation": {"deadlineSeconds": 60}}
            series = WatchedSeries(bucket, command, tmp_path, **spec)
            series.play(number)
            series.record(0, METRIC, east=0.25)
            if number == 2:
                series.record(2, METRIC, east=0.75, north=0.5)
            for _ in range(number):
                status, _, err = command("watch", series.file, *options)
                assert status == 0, err

    return watch


def test_tensorboard_reads_each_value_once(watch_with_restarts, tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    watch_with_restarts("--tensorboard", str(tmp_path / "runs"))
    run = EventAccumulator(str(tmp_path / "runs/digits"), purge_orphaned_data=False).Reload()
    found = {tag: [(x.step, x.value) for x in run.Scalars(tag)] for tag in run.Tags()["scalars"]}
    assert [step for step, _ in found.pop("round/seconds")] == [2]
    assert found == EXPECTED


def test_tensorboard_restart_replaces_a_torn_record(bucket, command, tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    series, runs = WatchedSeries(bucket, command, tmp_path, rounds=1), tmp_path / "runs"
    series.play(1)
    command("watch", series.file, "--tensorboard", str(runs))
    (file,) = (runs / "digits").iterdir()
    file.write_bytes(file.read_bytes()[:-5])
    command("watch", series.file, "--tensorboard", str(runs))
    run = EventAccumulator(str(runs / "digits")).Reload()
    assert [len(run.Scalars(tag)) for tag in ("training/loss", "round/updates")] == [1, 1]


def test_mlflow_reads_each_value_once(watch_with_restarts, tmp_path):
    from mlflow.tracking import MlflowClient

    uri = (tmp_path / "mlruns").as_uri()
    watch_with_restarts("--mlflow", uri)
    client = MlflowClient(uri)
    (run,) = client.search_runs([client.get_experiment_by_name("digits").experiment_id])
    found = {
        tag: [(x.step, x.value) for x in client.get_metric_history(run.info.run_id, tag)]
        for tag in run.data.metrics
    }
    assert [step for step, _ in found.pop("round/seconds")] == [2]
    assert (found, run.info.status) == (EXPECTED, "FINISHED")


@pytest.mark.parametrize("option", ["--tensorboard", "--mlflow"])
def test_unusable_destination_fails_at_once(bucket, command, tmp_path, option):
    series = WatchedSeries(bucket, command, tmp_path)
    status, _, err = command("watch", series.file, option, f"{series.file}/runs")
    assert (status, option in err, "series.yaml/runs" in err) == (2, True, True)


def test_unreachable_mlflow_server_is_reported_without_its_password(bucket, command, tmp_path):
    series = WatchedSeries(bucket, command, tmp_path)
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{deaf.getsockname()[1]}"
        status, _, err = command("watch", series.file, "--mlflow", f"http://me:hunter2@{address}")
    assert (status, address in err, "hunter2" in err) == (2, True, False)


def scalars_of_series(started, rounds):
    return [Scalar("training/loss", n, started + n, started / n) for n in range(1, rounds + 1)]


def tensorboard_curves(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    runs = {run.name: EventAccumulator(str(run)).Reload() for run in folder.iterdir()}
    return {name: [x.value for x in run.Scalars("training/loss")] for name, run in runs.items()}


def mlflow_curves(uri):
    from mlflow.tracking import MlflowClient

    client = MlflowClient(uri)
    return [
        {
            tag: [x.value for x in client.get_metric_history(run.info.run_id, tag)]
            for tag in run.data.metrics
        }
        for run in client.search_runs([client.get_experiment_by_name("digits").experiment_id])
    ]


def export_two_series(start_export):
    """Start both exports before any round has ended, and restart them in the other order."""
    exports = {started: start_export() for started in (600, 1200)}
    for rounds in (0, 1, 2):
        for started, export in exports.items():
            export.write(scalars_of_series(started, rounds)[-1:], "Unfinished")
    for started in (1200, 600):
        start_export().write(scalars_of_series(started, 3), "Finished")


def test_tensorboard_keeps_two_series_of_one_name_apart(tmp_path):
    from gradsharding._tools.watching.tensorboard_export import TensorBoardExport

    export_two_series(lambda: TensorBoardExport(tmp_path / "digits"))
    assert tensorboard_curves(tmp_path) == {"digits": [600, 300, 200], "digits_2": [1200, 600, 400]}


def test_mlflow_keeps_two_series_of_one_name_and_key_apart(tmp_path):
    from gradsharding._tools.watching.mlflow_export import MlflowExport

    uri = (tmp_path / "mlruns").as_uri()
    export_two_series(lambda: MlflowExport(uri, "digits", "federation/{round}.safetensors"))
    curves = sorted(run["training/loss"] for run in mlflow_curves(uri))
    assert curves == [[600, 300, 200], [1200, 600, 400]]


def test_mlflow_has_one_run_for_a_series_that_failed_without_values(tmp_path):
    from gradsharding._tools.watching.mlflow_export import MlflowExport

    uri = (tmp_path / "mlruns").as_uri()
    for _ in range(2):
        MlflowExport(uri, "digits", "federation/{round}.safetensors").write([], "Failed")
    assert mlflow_curves(uri) == [{}]


def test_mlflow_takes_names_that_are_too_long_once_escaped(bucket, command, tmp_path):
    series = WatchedSeries(bucket, command, tmp_path, rounds=1, evaluation={"deadlineSeconds": 60})
    names = [f"a{'@' * 40}{middle}{'@' * 22}" for middle in "xy"]
    series.upload(1, "east", "west", **dict(zip(names, (1, 2), strict=True)))
    series.run(1, ("east", "west"))
    series.record(0, names[0], east=3)
    uri = (tmp_path / "mlruns").as_uri()
    for _ in range(2):
        status, _, err = command("watch", series.file, "--mlflow", uri)
        assert status == 0, err
    (curves,) = mlflow_curves(uri)
    assert sorted(curves[tag] for tag in curves if tag.startswith("training/a at")) == [[1], [2]]
    assert [curves[tag] for tag in curves if tag.endswith(" at /sites/east")] == [[3]]


def test_silent_mlflow_server_is_given_up_on(bucket, command, tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_TIMEOUT", "1")
    series = WatchedSeries(bucket, command, tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        uri = f"http://127.0.0.1:{silent.getsockname()[1]}"
        status, _, err = command("watch", series.file, "--mlflow", uri)
    assert (status, "timeout=1)" in err) == (2, True), err

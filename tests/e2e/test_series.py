"""Series on Knative, across operator crashes."""

import random
import subprocess
import time

import pytest
import safetensors.numpy
from support.e2e.federation import data_section, tensors
from support.e2e.figures import measured
from support.e2e.series import Series
from support.e2e.waiting import wait_for

from gradsharding._tools.verification.verify import verify
from gradsharding.api.pointer import SeriesState

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400), pytest.mark.xdist_group("series")]


class CreatedRounds:
    """Record every round created in a namespace, using a watch."""

    def __init__(self, namespace):
        columns = "custom-columns=EVENT:.type,NAME:.object.metadata.name,UID:.object.metadata.uid"
        command = ["kubectl", "-n", namespace.name, "get", "agground", "--watch-only"]
        self._process = subprocess.Popen(
            [*command, "--output-watch-events", "-o", columns], stdout=subprocess.PIPE, text=True
        )

    def end(self):
        self._process.terminate()
        lines = self._process.communicate(timeout=20)[0].splitlines()
        rows = [line.split() for line in lines]
        return [row[1] for row in rows if row[0] == "ADDED"]


def test_three_rounds_over_a_restart(rough_namespace, operators, federation):
    """Kill the operator during round 2; each round is still created once and is correct."""
    created = CreatedRounds(rough_namespace)
    first = operators()
    series = Series(rough_namespace, federation, "trained", rounds=3, history=1)
    expected = {1: series.send(series.until(1))}
    at_second = series.until(2)
    assert at_second.model.key == "training/1/model.safetensors"
    first.kill()
    expected[2] = series.send(at_second)
    operators()
    expected[3] = series.send(series.until(3))
    series.until(3, SeriesState.FINISHED)
    done = series.until_reason("Finished")
    assert done["status"] == "True"
    assert "3 of 3" in done["message"]
    for number, values in expected.items():
        key = f"training/{number}/model.safetensors"
        assert verify(federation.bucket, federation.bucket, key).difference is None
        assert federation.result(key) == data_section(safetensors.numpy.save(values))
        assert federation.is_clean(key)
    status = series.get()["status"]
    assert (status["round"], status["lastSuccess"], status["succeeded"]) == (3, 3, 3)
    wait_for("only one round stays", lambda: series.rounds() == ["trained-3"])
    printed = rough_namespace.kubectl("get", "aggseries", "trained").stdout.splitlines()[1].split()
    assert printed[:5] == ["trained", "3", "3", "3", "Finished"]
    # Deleting the series deletes its rounds but no outputs.
    rough_namespace.kubectl("delete", "aggseries", "trained")
    wait_for("the rounds are deleted with it", lambda: series.rounds() == [])
    assert federation.bucket.stat("training/3/model.safetensors")
    assert created.end() == ["trained-1", "trained-2", "trained-3"]


@pytest.mark.soak  # tests/integration/kube/loop covers the logic.
def test_a_running_series_is_deleted_with_its_round(rough_namespace, operators, federation):
    operators()
    series = Series(rough_namespace, federation, "dropped", rounds=3)
    series.until(1)
    assert series.rounds() == ["dropped-1"]
    rough_namespace.kubectl("delete", "aggseries", "dropped")
    wait_for("the round is deleted with it", lambda: series.rounds() == [])
    series.until(1, SeriesState.FAILED)
    assert federation.is_clean("training/1/model.safetensors")


def test_metrics_retention_and_changed_learning_rate(rough_namespace, operators, federation):
    bucket, key = federation.bucket, "training/{}/model.safetensors".format
    bucket.put(key(0), safetensors.numpy.save(tensors(2, 0)))
    operators()
    template = {
        "aggregation": {"method": "FedAdam", "serverLearningRate": 0.1},
        "output_statePrefix": "training/{round}/state/",
        "updates_selection": "Rotating",
        "updates_minCount": 2,
        "updates_maxCount": 2,
    }
    series = Series(
        rough_namespace,
        federation,
        "tuned",
        template,
        rounds=4,
        initialModel={"key": key(0)},
        best={"metric": "loss", "mode": "Min"},
        retention={"rounds": 2},
    )
    for number, loss in enumerate([1.0, 0.25, 1.5, 0.5], 1):
        at = series.until(number)
        if number == 2:
            series.manifest["spec"]["template"]["aggregation"]["serverLearningRate"] = 0.5
            rough_namespace.apply(series.manifest)
        # With a third client, timing would choose the pair, and retention keeps each pair's best.
        series.send(at, {"loss": loss}, clients=2)
    series.until_reason("Finished")
    status = series.get()["status"]
    assert status["metrics"] == {"loss": 0.5}
    assert status["best"] == {"round": 2, "value": 0.25, "model": key(1)}
    manifests = [federation.document(key(number)) for number in (1, 2, 3, 4)]
    rates = [one["method"]["parameters"]["serverLearningRate"] for one in manifests]
    assert rates == [0.1, 0.1, 0.5, 0.5]
    assert [bool(one["state_before"]) for one in manifests] == [False, True, True, True]
    assert [len(one["participants"]) for one in manifests] == [2] * 4
    assert [number for number in range(5) if bucket.stat(key(number))] == [0, 1, 3, 4]
    assert not list(bucket.list("training/1/state/"))
    assert verify(bucket, bucket, key(4)).difference is None
    selection = ("get", "agground", "tuned-4", "-o", "jsonpath={.spec.updates.selection}")
    assert rough_namespace.kubectl(*selection).stdout == "Rotating"


@pytest.mark.on_demand
@pytest.mark.timeout(1800)
def test_thirty_rounds_over_ten_kills_and_two_operators(rough_namespace, operators, federation):
    """Kill and duplicate operators at random, and delete some running rounds.

    Every output is correct, and only the deleted rounds are created twice.
    """
    choose, running, rounds = random.Random(7), [operators()], 30
    created, deleted, kills, begun = CreatedRounds(rough_namespace), [], 0, time.monotonic()
    series = Series(rough_namespace, federation, "long", rounds=rounds, history=5)
    expected = {}
    for number in range(1, rounds + 1):
        at = series.until(number)
        if number % 10 == 5:
            rough_namespace.kubectl("delete", "agground", f"long-{number}")
            deleted.append(f"long-{number}")
        if number % 3 == 0:
            running.pop(choose.randrange(len(running))).kill()
            kills += 1
        if not running or (number % 5 == 0 and len(running) < 2):
            running.append(operators())
        expected[number] = series.send(at)
    series.until_reason("Finished")
    assert (series.pointer().round, series.pointer().state) == (rounds, SeriesState.FINISHED)
    for number, values in expected.items():
        key = f"training/{number}/model.safetensors"
        assert federation.result(key) == data_section(safetensors.numpy.save(values))
        assert federation.is_clean(key)
    made = created.end()
    wanted = [f"long-{number}" for number in range(1, rounds + 1)]
    assert sorted(made) == sorted([*wanted, *deleted])
    assert list(dict.fromkeys(made)) == wanted
    seconds = time.monotonic() - begun
    measured(f"series: {rounds} rounds over {kills} kills of operators", seconds, "s")


def test_new_series_starts_only_once_its_best_metric_has_a_mode(
    rough_namespace, operators, federation
):
    """The API server must not fill in the mode."""
    operators()
    series = Series(rough_namespace, federation, "modeless", rounds=1, best={"metric": "accuracy"})
    series.until_reason("InvalidSpec")
    assert series.pointer() is None
    series.manifest["spec"]["best"]["mode"] = "Max"
    rough_namespace.apply(series.manifest)
    series.send(series.until(1), {"accuracy": 0.5})
    series.until_reason("Finished")

"""Series run by the real operator, including failures, edits and restarts."""

import json
import re
import threading

import pytest
import safetensors.numpy
from support.kubernetes_mock import NAMESPACE, ROUNDS, SERIES
from support.operator_series import FEDAVG, Training
from support.round_kit import keys_under, tensors, upload
from support.series_kit import POINTER, fill_with_partial_loss
from support.soak_cases import soak_except

from gradsharding._tools.verification.verify import verify
from gradsharding.api.pointer import SeriesState
from gradsharding.api.series import parse_series
from gradsharding.errors import StoreRefused
from gradsharding.kube.series.owned_rounds import round_body


@pytest.fixture
def training(world):
    return Training(world)


def counted(operator):
    """Return the series rounds metric by outcome."""
    (found,) = operator.operator.metrics.series_rounds.collect()
    return {
        sample.labels["outcome"]: sample.value
        for sample in found.samples
        if sample.name.endswith("_total")
    }


def test_rounds_run_in_sequence(world, training):
    operator = world.operator()
    training.apply()
    training.until_round(1, "Collecting")
    world.cluster.wait(lambda: world.bucket.stat(POINTER), "the pointer")
    first = training.pointer()
    assert (first.state, first.round, first.rounds) == (SeriesState.COLLECTING, 1, 3)
    assert abs(first.deadline - world.now() - 600) < 60
    world.cluster.wait(
        lambda: "gradsharding_series_running 1.0" in operator.get("/metrics")[1], "the gauge"
    )
    assert training.rounds() == ["digits-1"]
    (owner,) = world.get("digits-1")["metadata"]["ownerReferences"]
    assert (owner["kind"], owner["uid"]) == ("AggregationSeries", training.get()["metadata"]["uid"])
    training.send(1, 2, 3)
    done = training.until("Finished")
    assert done["status"] == "True"
    assert "3 of 3" in done["message"]
    assert training.created() == ["digits-1", "digits-2", "digits-3"]
    status = training.get()["status"]
    assert (status["round"], status["lastRound"], status["lastSuccess"]) == (3, 3, 3)
    assert (status["succeeded"], status["skipped"]) == (3, 0)
    assert status["completionTime"]
    assert training.events("Finished") == [("Normal", done["message"])]
    assert counted(operator) == {"succeeded": 3}
    last = training.pointer()
    assert (last.state, last.round) == (SeriesState.FINISHED, 3)
    assert last.model.etag == world.bucket.stat("digits/3/model.safetensors").etag
    for number in (1, 2, 3):
        key = f"digits/{number}/model.safetensors"
        assert verify(world.bucket, world.bucket, key).difference is None


def test_next_round_opens_while_the_last_one_cleans_up(world, training):
    folder = "digits/1/model.safetensors.round/"
    may_clean_up = threading.Event()

    def deny_cleanup(operation, key):
        if operation == "delete" and "/plan.json" in key and not may_clean_up.is_set():
            raise StoreRefused("denied", "AccessDenied")

    world.operator(on_operation=deny_cleanup)
    training.apply(rounds=2)
    training.send(1)
    training.until_round(2, "Collecting")
    first = world.get("digits-1")
    assert first["status"]["output"]["etag"] == world.bucket.stat("digits/1/model.safetensors").etag
    assert world.condition("Succeeded", "digits-1")["status"] == "Unknown"
    assert first["metadata"]["finalizers"]
    may_clean_up.set()
    training.send(2)
    training.until("Finished")
    assert world.condition("Succeeded", "digits-1")["status"] == "True"
    assert keys_under(world.bucket, folder) == []


def test_rejection_appears_in_both_conditions(world, training):
    world.bucket.put("digits/1/updates/a.safetensors", safetensors.numpy.save(tensors(1, 400)))
    world.operator()
    training.apply()
    world.cluster.wait(
        lambda: "rejected" in (training.succeeded() or {}).get("message", ""), "the rejection"
    )
    (of_round,) = (
        one for one in world.get("digits-1")["status"]["conditions"] if one["type"] == "Succeeded"
    )
    for condition in (training.succeeded(), of_round):
        assert condition["reason"] == "Collecting"
        assert re.search(r"1 rejected.*/a\.safetensors.*num_examples", condition["message"])


def test_round_without_model_field_resumes(world, training):
    """An earlier release created the round, or an outdated CRD dropped the field."""
    upload(world.bucket, "0.safetensors", tensors(0, 400), 1, "digits/")
    training.apply(rounds=2, initialModel={"key": "digits/0.safetensors"})
    owner = training.get()
    body = round_body(parse_series(owner), owner, 1, None, 1)
    del body["spec"]["updates"]["model"]
    world.cluster.create(ROUNDS, NAMESPACE, body)
    world.operator()
    world.cluster.wait(lambda: world.bucket.stat(POINTER), "the pointer")
    assert not training.pointer().validation.checks_model
    training.send(1)
    world.cluster.wait(lambda: training.pointer().round == 2, "round 2")
    assert training.pointer().validation.checks_model
    assert world.get("digits-2")["spec"]["updates"]["model"]["key"] == "digits/1/model.safetensors"
    training.send(2)
    training.until("Finished")
    assert training.created() == ["digits-1", "digits-2"]


def test_without_a_pointer(world, training):
    world.operator()
    training.apply(pointer=None, rounds=2)
    training.until_round(1, "Collecting")
    training.send(1, 2)
    training.until("Finished")
    assert world.bucket.stat(POINTER) is None


def test_retry_without_pointer_does_not_wait_for_replacements(world, training):
    world.operator()
    spoil(training, 1)
    training.apply(template=STRICT, onRoundFailure="Retry", retries=1, pointer=None)
    training.until("RoundFailed")  # long before the deadline
    assert training.created() == ["digits-1"] * 2


@pytest.mark.soak
def test_base_and_state_come_from_last_success(world, training):
    upload(world.bucket, "0.safetensors", tensors(0, 400), 1, "digits/")
    output = FEDAVG["output"] | {"statePrefix": "digits/{round}/state/"}
    adam = {"aggregation": {"method": "FedAdam", "serverLearningRate": 0.05}, "output": output}
    training.send(1, 2)
    world.operator()
    training.apply(rounds=2, template=adam, initialModel={"key": "digits/0.safetensors"})
    training.until("Finished")
    first, second = (world.get(f"digits-{number}")["spec"]["aggregation"] for number in (1, 2))
    assert (first["base"], first.get("state")) == ({"key": "digits/0.safetensors"}, None)
    assert second["base"] == {"key": "digits/1/model.safetensors"}
    assert second["state"] == {"prefix": "digits/1/state/"}


@pytest.mark.soak  # tests/e2e has a real run of this feature.
def test_learning_rate_changes_from_next_round(world, training):
    upload(world.bucket, "0.safetensors", tensors(0, 400), 1, "digits/")
    output = FEDAVG["output"] | {"statePrefix": "digits/{round}/state/"}
    adam = {"aggregation": {"method": "FedAdam", "serverLearningRate": 0.05}, "output": output}
    training.send(1)
    world.operator()
    training.apply(template=adam, initialModel={"key": "digits/0.safetensors"})
    training.until_round(2, "Collecting")
    world.bucket.delete(["digits/0.safetensors"])
    training.patch(template={"aggregation": {"serverLearningRate": 0.5}})
    training.send(2, 3)
    training.until("Finished")
    specs = [world.get(f"digits-{number}")["spec"]["aggregation"] for number in (1, 2, 3)]
    assert [spec["serverLearningRate"] for spec in specs] == [0.05, 0.05, 0.5]
    assert specs[2]["state"] == {"prefix": "digits/2/state/"}
    assert training.created() == ["digits-1", "digits-2", "digits-3"]


def test_waits_for_missing_initial_model(world, training):
    world.operator()
    training.apply(initialModel={"key": "digits/0.safetensors"})
    condition = training.until("ModelMissing")
    assert "federation/digits/0.safetensors" in condition["message"]
    assert training.rounds() == []
    upload(world.bucket, "0.safetensors", tensors(0, 400), 1, "digits/")
    training.until_round(1, "Collecting")
    assert training.pointer().model.key == "digits/0.safetensors"


STRICT = {"aggregation": {"invalidUpdatePolicy": "Fail"}}


def spoil(training, number):
    values = tensors(10 * number + 2, 400)
    bad = next(iter(values))
    values[bad].flat[3] = float("nan")
    training.send(number)
    upload(training.world.bucket, "2.safetensors", values, 10, f"digits/{number}/updates/")


def test_failed_round_stops_series_until_deleted(world, training):
    world.operator()
    spoil(training, 2)
    training.send(1, 3)
    training.apply(template=STRICT)
    failed = training.until("RoundFailed")
    assert failed["status"] == "False"
    for value in ("round 2", "InvalidUpdate", "digits/2/updates/2.safetensors", "digits-2"):
        assert value in failed["message"]
    assert training.pointer().state is SeriesState.FAILED
    assert training.created() == ["digits-1", "digits-2"]
    assert training.events("RoundFailed") == [("Warning", failed["message"])]
    training.send(2)
    world.delete("digits-2")
    training.until("Finished")
    assert training.created() == ["digits-1", "digits-2", "digits-2", "digits-3"]


def test_retry_respects_limit(world, training):
    operator = world.operator()
    spoil(training, 1)
    soon = {"updates": FEDAVG["updates"] | {"deadlineSeconds": 1}}  # no replacement arrives
    training.apply(template=STRICT | soon, onRoundFailure="Retry", retries=2)
    training.until("RoundFailed")
    assert training.created() == ["digits-1"] * 3
    assert training.get()["status"]["try"] == 3
    assert counted(operator) == {"repeated": 2}
    again = training.events("Collecting", 2)
    assert [kind for kind, _ in again] == ["Warning"] * 2
    assert "round 1" in again[0][1]
    assert "InvalidUpdate" in again[0][1]
    training.patch(retries=3)
    world.cluster.wait(lambda: len(training.created()) == 4, "one more")
    training.until("RoundFailed")
    assert training.created() == ["digits-1"] * 4


@pytest.mark.soak
def test_skip_resumes_from_last_success(world, training):
    operator = world.operator()
    spoil(training, 2)
    training.send(1, 3)
    training.apply(template=STRICT, onRoundFailure="Skip")
    assert "2 of 3" in training.until("Finished")["message"]
    assert training.created() == ["digits-1", "digits-2", "digits-3"]
    assert training.outputs() == ["digits/1/model.safetensors", "digits/3/model.safetensors"]
    assert training.get()["status"]["skipped"] == 1
    assert len(training.events("Finished")) == 1
    assert counted(operator) == {"succeeded": 2, "skipped": 1}
    ((kind, message),) = training.events("RoundFailed")
    assert kind == "Warning"
    assert "skipped" in message
    assert message.endswith(" 1")


def test_rerun_round_is_not_skipped_for_earlier_failure(world, training):
    world.operator()
    spoil(training, 2)
    training.send(1)
    training.apply(template=STRICT)
    training.until("RoundFailed")
    world.bucket.delete(keys_under(world.bucket, "digits/2/updates/"))
    world.delete("digits-2")
    training.until_round(2, "Collecting")
    training.patch(onRoundFailure="Skip")
    training.send(2, 3)
    assert "3 of 3" in training.until("Finished")["message"]


def test_series_fails_if_no_round_succeeds(world, training):
    world.operator()
    for number in (1, 2):
        spoil(training, number)
    training.apply(template=STRICT, onRoundFailure="Skip", rounds=2)
    failed = training.until("RoundFailed")
    assert failed["status"] == "False"
    assert "0 of 2" in failed["message"]
    assert "spec.onRoundFailure" in failed["message"]
    assert training.get()["status"]["skipped"] == 2
    assert training.pointer().state is SeriesState.FAILED


@pytest.mark.soak  # tests/simulation covers the logic.
def test_suspended_series_starts_no_round(world, training):
    world.operator()
    training.apply(rounds=2)
    training.until_round(1, "Collecting")
    training.patch(suspend=True)
    training.send(1, 2)
    condition = training.until("Suspended")
    assert "spec.suspend" in condition["message"]
    assert "round 2" in condition["message"]
    assert training.rounds() == ["digits-1"]
    assert training.outputs() == ["digits/1/model.safetensors"]
    training.patch(suspend=False)
    training.until("Finished")
    assert training.created() == ["digits-1", "digits-2"]


@pytest.mark.soak  # tests/simulation covers the logic.
def test_raising_round_count_resumes_series(world, training):
    world.operator()
    training.send(1)
    training.apply(rounds=1)
    training.until("Finished")
    assert "completionTime" in training.get()["status"]
    training.patch(rounds=2)
    training.until_round(2, "Collecting")
    assert "completionTime" not in training.get()["status"]
    training.send(2)
    training.until("Finished")
    assert training.created() == ["digits-1", "digits-2"]


@pytest.mark.soak
def test_lowering_round_count_below_current_round(world, training):
    world.operator()
    training.send(1)
    training.apply(rounds=2)
    world.cluster.wait(
        lambda: world.bucket.stat(POINTER) and training.pointer().collects(2), "round 2"
    )
    training.patch(rounds=1)
    assert "spec.discardedRounds" in training.until("InvalidSpec")["message"]
    training.patch(discardedRounds=[2])
    training.until("Finished")
    last = training.pointer()
    assert (last.state, last.round, last.rounds) == (SeriesState.FINISHED, 1, 1)
    assert last.model.key == "digits/1/model.safetensors"


@pytest.mark.parametrize("history", soak_except([0, 1], 1))
def test_history_limits_retained_rounds(world, training, history):
    world.operator()
    training.send(1, 2, 3)
    training.apply(history=history)
    training.until("Finished")
    world.cluster.wait(lambda: len(training.rounds()) == history, "the others to go")
    assert training.rounds() == ["digits-3"][:history]
    assert len(training.outputs()) == 3
    assert training.created() == ["digits-1", "digits-2", "digits-3"]


def test_deleted_running_round_is_recreated(world, training):
    world.operator()
    training.apply(rounds=1)
    training.until_round(1, "Collecting")
    before = world.get("digits-1")["metadata"]["uid"]
    world.delete("digits-1")
    world.cluster.wait(
        lambda: world.exists("digits-1") and world.get("digits-1")["metadata"]["uid"] != before,
        "the recreated round",
    )
    training.send(1)
    training.until("Finished")
    assert training.created() == ["digits-1", "digits-1"]


def test_deleted_finished_round_is_not_recreated(world, training):
    world.operator()
    training.send(1)
    training.apply(rounds=2)
    training.until_round(2, "Collecting")
    world.wait_for_end(name="digits-1")
    world.delete("digits-1")
    training.send(2)
    training.until("Finished")
    assert training.created() == ["digits-1", "digits-2"]


def test_round_name_conflict(world, training):
    world.apply("digits-1", updates_prefix="others/", output_key="others/m.safetensors")
    world.operator()
    training.apply(rounds=1)
    condition = training.until("NameTaken")
    assert "AggregationRound digits-1" in condition["message"]
    assert training.events("NameTaken") == [("Warning", condition["message"])]
    world.delete("digits-1")
    training.send(1)
    training.until("Finished")


def test_quota_rejects_round(world, training):
    """Quotas and admission policies respond with 403."""
    path = f"/apis/gradsharding.dev/v1alpha1/namespaces/{NAMESPACE}/{ROUNDS}"
    refused = world.cluster.api["post", path] << 403
    world.operator()
    training.apply()
    assert "round 1" in training.until("InvalidSpec")["message"]
    world.cluster.api._payloads.remove(refused)
    training.until_round(1, "Collecting")


def test_output_of_another_round_blocks_series(world, training):
    world.operator()
    world.upload(1, 2)
    world.apply("other", updates_maxCount=2, output_key="digits/1/model.safetensors")
    world.wait_for_end(name="other")
    training.apply()
    message = training.until("OutputExists")["message"]
    assert "digits/1/model.safetensors" in message
    assert "digits-1" in message
    assert training.created() == ["other"]


def test_output_without_manifest_blocks_series(world, training):
    """A CLI run may have completed the model and stopped before writing its manifest."""
    world.operator()
    world.bucket.put("digits/1/model.safetensors", b"model")
    training.apply()
    message = training.until("OutputExists")["message"]
    assert "digits/1/model.safetensors" in message
    assert "manifest" in message
    assert training.created() == []
    world.bucket.delete(["digits/1/model.safetensors"])
    training.until_round(1, "Collecting")


def test_skip_preserves_foreign_object(world, training):
    world.operator()
    world.bucket.put("digits/1/model.safetensors", b"somebody's")
    training.send(2)
    training.send(1)
    training.apply(rounds=2, onRoundFailure="Skip")
    training.until("Finished")
    assert training.get()["status"]["skipped"] == 1
    assert world.bucket.get("digits/1/model.safetensors") == b"somebody's"


def test_missing_model_does_not_rerun_earlier_rounds(world, training):
    """Deleting old rounds' objects must not lose the later rounds."""
    training.send(1, 2)
    world.operator()
    training.apply(rounds=3)
    training.until_round(3, "Collecting")
    first = [info.key for info in world.bucket.list("digits/1/")]
    world.bucket.delete([*first, "digits/2/model.safetensors"])
    world.delete("digits-3")
    assert "digits/2/model.safetensors" in training.until("ModelMissing")["message"]
    world.bucket.put("digits/2/model.safetensors", b"put back")
    training.until_round(3, "Collecting")
    assert training.created() == ["digits-1", "digits-2", "digits-3", "digits-3"]


def test_replaced_pointer_is_marked_failed(world, training):
    world.operator()
    training.apply()
    training.until_round(1, "Collecting")
    world.cluster.wait(lambda: world.bucket.stat(POINTER), "the pointer")
    training.patch(pointer={"bucket": world.bucket.name, "key": "digits/other.json"})

    def state(key):
        body = world.bucket.get(key)
        return body and json.loads(body)["state"]

    world.cluster.wait(lambda: state("digits/other.json") == "Collecting", "the new pointer")
    assert state(POINTER) == "Failed"


def test_pointer_of_another_series_is_preserved(world, training):
    world.operator()
    training.apply()
    training.until_round(1, "Collecting")
    world.cluster.wait(lambda: world.bucket.stat(POINTER), "the pointer")
    body = world.bucket.get(POINTER)
    training.apply("other")
    assert "'digits'" in training.until("PointerTaken", "other")["message"]
    assert training.created() == ["digits-1"]
    assert world.bucket.get(POINTER) == body


def test_waits_for_missing_secret(world, training):
    world.cluster.delete("secrets", NAMESPACE, "store")
    world.operator()
    training.apply()
    training.until("SecretUnusable")
    world.secret("store", accessKey="access-1", secretKey="secret-1")
    training.until_round(1, "Collecting")


def test_deletion_marks_pointer_failed(world, training):
    world.operator()
    training.apply()
    training.until_round(1, "Collecting")
    world.cluster.wait(lambda: world.bucket.stat(POINTER), "the pointer")
    world.cluster.delete(SERIES, NAMESPACE, "digits")
    assert not world.cluster.all(SERIES), "it has no finalizer"
    world.cluster.wait(
        lambda: json.loads(world.bucket.get(POINTER))["state"] == "Failed", "the pointer"
    )


@pytest.mark.parametrize("crash_at", soak_except([1, 9, 18, 27, 36, 45, 60, 75], 60))
def test_killed_at_a_store_operation(world, training, crash_at):
    first = world.operator(crash_at=crash_at)
    training.send(1, 2)
    training.apply(rounds=2)
    world.cluster.wait(
        lambda: (
            first.crashed.is_set() or ((training.succeeded() or {}).get("reason") == "Finished")
        ),
        "either",
    )
    first.stop()
    world.operator()
    training.until("Finished")
    assert training.created() == ["digits-1", "digits-2"]
    assert training.outputs() == ["digits/1/model.safetensors", "digits/2/model.safetensors"]


def test_two_operators(world, training):
    world.operator()
    world.operator()
    training.send(1, 2)
    training.apply(rounds=2)
    training.until("Finished")
    assert training.created() == ["digits-1", "digits-2"]
    world.cluster.wait(
        lambda: training.pointer().state is SeriesState.FINISHED, "the end of the pointer"
    )


def test_finished_series_is_ignored_after_restart(world, training):
    first = world.operator()
    training.send(1)
    training.apply(rounds=1)
    training.until("Finished")
    world.wait_for_end(name="digits-1")
    first.stop()
    second = world.operator()
    training.world.apply("other")
    world.wait_for("Succeeded", "Unknown", "Collecting", name="other")
    assert len(second.operator.series) == 0


def test_status_reports_warnings_of_rounds(world, training):
    world.operator()
    training.send(1, 2)
    training.apply(rounds=2, template={"aggregation": {"buffers": ["*.typo"]}})
    training.until("Finished")
    (warning,) = training.get()["status"]["warnings"]
    assert warning["code"] == "BuffersUnmatched"
    assert "'*.typo'" in warning["message"]
    assert world.cluster.get(ROUNDS, NAMESPACE, "digits-2")["status"]["warnings"] == [warning]


def test_status_reports_partial_metric_and_shared_prefix(world, training):
    fill_with_partial_loss(world.bucket)
    world.operator()
    training.apply(best={"metric": "loss", "mode": "Min"})
    training.until("Finished")
    status = training.get()["status"]
    assert (status["best"]["round"], status["coverage"]) == (2, {"loss": 0.01})
    assert [one["code"] for one in status["warnings"]] == ["PartialMetrics"]
    output = {"bucket": "federation", "key": "other/{round}/model.safetensors"}
    training.apply("other", template={"output": output}, pointer=None)
    assert "updates.prefix" in training.until("InvalidSpec", "other")["message"]
    assert "other-1" not in training.created()


def test_rounds_get_the_common_labels(world):
    training = Training(world)
    world.operator(common_labels={"team": "a"})
    training.apply()
    training.until_round(1, "Collecting")
    world.cluster.wait(lambda: world.exists("digits-1"), "the first round")
    labels = world.get("digits-1")["metadata"]["labels"]
    assert (labels["team"], labels["gradsharding.dev/series"]) == ("a", "digits")

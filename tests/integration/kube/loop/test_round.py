"""The lifecycle of a round, as reported in its status."""

import math
import re
import time
from dataclasses import replace
from datetime import datetime

import numpy as np
import pytest
from support.kubernetes_mock import LIMIT
from support.operators import FAST, noise
from support.round_kit import OUTPUT, document, tensors, upload

from gradsharding.errors import StoreUnreachable
from gradsharding.kube.wiring import choose_platform

STATES = ["Collected", "Planned", "Reduced", "Succeeded"]


def states(status):
    """Return the initials of the conditions' statuses, and the reason of Succeeded."""
    found = {condition["type"]: condition for condition in status["conditions"]}
    assert list(found) == STATES
    return "".join(found[kind]["status"][0] for kind in STATES), found["Succeeded"]["reason"]


def test_every_transition(world, caplog):
    # Otherwise a slow reconciliation also writes the states between these transitions.
    operator = world.operator(timing=replace(FAST, chain=LIMIT))
    started = time.monotonic()
    world.upload(1)
    world.apply(updates_minCount=2, updates_maxCount=2)
    collecting = world.wait_for("Succeeded", "Unknown", "Collecting")
    assert "1 of 2" in collecting["message"]
    assert re.search(r"\d{4}-\d\d-\d\d", collecting["message"]), "the deadline"
    world.upload(2)
    ended = world.wait_for_end("True", "Succeeded")
    assert "2 updates" in ended["message"]
    assert f"federation/{OUTPUT}" in ended["message"]
    world.check_success([1, 2])

    seen = []
    for body in world.cluster.history("round"):
        status = body.get("status")
        if status and states(status) not in seen:
            seen.append(states(status))
    assert seen[0] == ("FFFU", "Collecting")
    assert seen[1] == ("TTFU", "Reducing")
    assert seen[-1] == ("TTTT", "Succeeded")
    assert {state for state, _ in seen} <= {"FFFU", "TTFU", "TTTU", "TTTT"}

    status = world.get()["status"]
    stored = world.bucket.stat(OUTPUT)
    assert status["observedGeneration"] == 1
    assert status["updates"] == {
        "found": 2,
        "accepted": 2,
        "rejected": 0,
        "excluded": 0,
        "participants": 2,
    }
    assert status["shards"] == {
        "total": 2,
        "succeeded": 2,
        "active": 0,
        "retried": 0,
        "progress": "2/2",
    }
    assert status["output"] == {
        "bytes": stored.size,
        "size": f"{stored.size / 1000:.1f} kB",
        "etag": stored.etag,
        "manifest": OUTPUT + ".manifest.json",
    }
    peak_mib = math.ceil(document(world.bucket)["max_reducer_rss_bytes"] / 2**20)
    assert status["function"] == {"memoryMiB": 128, "peakMemoryMiB": peak_mib}
    assert status["plan"]["revision"] == 1
    assert datetime.fromisoformat(status["startTime"]) <= datetime.fromisoformat(
        status["completionTime"]
    )
    assert all(condition["observedGeneration"] == 1 for condition in status["conditions"])

    writes = [write for write in world.cluster.writes() if write[1] != "events"]
    assert len(writes) <= 12 + (time.monotonic() - started) / 5
    assert writes.count(("PATCH", "aggregationrounds", None)) == 2, (
        "the finalizer comes and goes; no annotations"
    )
    assert "annotations" not in world.get()["metadata"]
    world.cluster.wait(lambda: world.events("Succeeded"), "the last Event")
    assert [(event["type"], event["reason"]) for event in world.cluster.all("events")] == [
        ("Normal", "Planned"),
        ("Normal", "Succeeded"),
    ]
    operator.stop()
    assert noise(caplog.records) == ["OS signals are ignored: running not in the main thread."]


@pytest.mark.usefixtures("eager")
def test_status_reports_measuring_phase(world):
    # Otherwise a slow reconciliation writes the status before there is a plan to report.
    world.timing = replace(world.timing, chain=LIMIT)
    operator = world.operator()
    world.upload(1, 2, 3, 4)
    krum = {"method": "MultiKrum", "byzantine": 1, "keep": 2}
    world.apply(updates_minCount=5, updates_maxCount=5, aggregation=krum)
    # A round's first status can conflict with its finalizer, and is then replaced by the next.
    world.wait_for("Succeeded", "Unknown", "Collecting")
    world.upload(5)
    world.wait_for_end("True", "Succeeded")
    messages = [
        condition["message"]
        for body in world.cluster.history("round")
        for condition in body.get("status", {}).get("conditions", ())
        if condition["reason"] == "Reducing"
    ]
    assert "5 updates" in messages[0]
    assert messages[-1] == "reducers are processing the shards"
    operator.stop()


def test_unchanged_status_is_not_written(world, eager):
    operator = world.operator()
    world.upload(1)
    world.apply(updates_minCount=2, updates_maxCount=3, updates_deadlineSeconds=600)
    world.wait_for("Succeeded", "Unknown", "Collecting")
    world.cluster.wait(lambda: "1 of 3" in world.condition("Succeeded")["message"], "the count")
    writes, passes = len(world.cluster.writes()), operator.passes
    world.cluster.wait(lambda: operator.passes > passes + 10, "passes")
    assert len(world.cluster.writes()) == writes
    world.upload(2)
    world.cluster.wait(lambda: "2 of 3" in world.condition("Succeeded")["message"], "the count")
    assert len(world.cluster.writes()) == writes + 1


def test_flapping_store_throttles_status_writes(world):
    """Each reconciliation observes a different condition."""
    passes = []

    def fail(op, key):
        if op == "list" and key.endswith("updates/"):
            passes.append(op)
            if len(passes) % 2:
                raise StoreUnreachable("injected outage")

    started = time.monotonic()
    world.operator(on_operation=fail)
    world.apply(updates_minCount=2)
    world.cluster.wait(lambda: len(passes) > 20, "passes")
    assert 1 <= len(world.cluster.statuses()) <= 1 + (time.monotonic() - started) / 5


def test_finished_round_is_not_reconciled(world):
    operator = world.operator()
    world.upload(1, 2)
    world.apply()
    world.ahead = 61
    world.wait_for_end("True")
    world.apply("other", updates_prefix="elsewhere/", output_key="other/model.safetensors")
    world.wait_for("Succeeded", "Unknown", "Collecting", name="other")
    passes, looked = operator.passes, len(operator.operations)
    version, writes = world.get()["metadata"]["resourceVersion"], len(world.cluster.writes())
    world.cluster.patch(
        "aggregationrounds", "default", "round", {"metadata": {"labels": {"an": "event"}}}
    )
    world.delete("other")
    world.cluster.wait(lambda: not world.exists("other"))
    others = {key for _, key in operator.operations[looked:] if "other" not in key}
    assert operator.passes > passes, "the other round had passes meanwhile"
    assert int(world.get()["metadata"]["resourceVersion"]) > int(version)
    assert not any(world.get()["metadata"]["uid"] in key for key in others)
    operator.until_idle()
    assert len(world.cluster.writes()) > writes

    operator.stop()
    again = world.operator()
    world.apply("other", updates_prefix="elsewhere/", output_key="other/model.safetensors")
    world.wait_for("Succeeded", "Unknown", "Collecting", name="other")
    assert not any(world.get()["metadata"]["uid"] in key for _, key in again.operations)


def test_deadline_with_a_quorum(world):
    world.operator()
    world.upload(1, 2)
    world.apply(updates_minCount=2, updates_maxCount=5)
    world.wait_for("Succeeded", "Unknown", "Collecting")
    world.ahead = 61
    world.wait_for_end("True", "Succeeded")
    world.check_success([1, 2])


def test_deadline_without_a_quorum(world):
    world.operator()
    world.upload(1)
    world.apply(updates_minCount=2)
    world.wait_for("Succeeded", "Unknown", "Collecting")
    world.ahead = 61
    ended = world.wait_for_end("False", "QuorumNotMet")
    assert "1" in ended["message"]
    assert world.condition("Collected")["reason"] == "RoundEnded"
    assert world.get()["status"]["completionTime"]
    (event,) = world.cluster.wait(lambda: world.events("QuorumNotMet"))
    assert (event["message"], event["involvedObject"]["name"]) == (ended["message"], "round")


def test_active_deadline(world):
    world.operator()
    world.apply(activeDeadlineSeconds=300, updates_deadlineSeconds=3000)
    world.wait_for("Succeeded", "Unknown", "Collecting")
    world.ahead = 301
    ended = world.wait_for_end("False", "DeadlineExceeded")
    assert re.search(r"spec\.activeDeadlineSeconds.*300 s", ended["message"])


def test_active_deadline_applies_without_store_access(world):
    world.operator()
    world.apply(
        activeDeadlineSeconds=300,
        store={"endpoint": "http://store.svc:9000", "credentialsSecretName": "none"},
    )
    world.wait_for("Succeeded", "Unknown", "SecretUnusable")
    world.ahead = 301
    assert "Secret none" in world.wait_for_end("False", "DeadlineExceeded")["message"]


def test_ttl(world):
    world.operator(timing=replace(FAST, sweep=0.05))
    world.upload(1, 2)
    world.apply(updates_maxCount=2, ttlSecondsAfterFinished=600)
    world.apply("kept", updates_maxCount=2, output_key="kept/model.safetensors")
    world.wait_for_end("True", name="round")
    world.wait_for_end("True", name="kept")
    world.ahead = 500
    world.apply("other", updates_prefix="elsewhere/", output_key="other/model.safetensors")
    world.wait_for("Succeeded", "Unknown", name="other")
    assert world.exists()
    world.ahead = 700
    world.cluster.wait(lambda: not world.exists(), "the deletion")
    assert world.exists("kept")
    assert world.bucket.stat(OUTPUT) is not None


def test_a_bad_update_is_excluded_and_counted(world):
    world.operator()
    world.upload(1, 3)
    values = tensors(2, 2400)
    values["layer.weight"][100, 3] = np.nan
    upload(world.bucket, "2.safetensors", values)
    world.apply(updates_maxCount=3, aggregation_invalidUpdatePolicy="Exclude")
    world.wait_for_end("True")
    world.check_success([1, 3])
    status = world.get()["status"]
    assert status["updates"] == {
        "found": 3,
        "accepted": 3,
        "rejected": 0,
        "excluded": 1,
        "participants": 2,
    }
    assert status["plan"]["revision"] == 2


def test_existing_output_fails_round(world):
    world.operator()
    world.bucket.put(OUTPUT, b"something else")
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    assert OUTPUT in world.wait_for_end("False", "OutputExists")["message"]
    assert world.bucket.get(OUTPUT) == b"something else"


def test_repeated_round_is_already_committed(world):
    world.operator()
    world.upload(1, 2)
    world.apply(updates_maxCount=2)
    world.wait_for_end("True", "Succeeded")
    world.delete()
    assert not world.exists()
    world.apply(updates_maxCount=2)
    world.wait_for_end("True", "AlreadyCommitted")


def test_operator_rejects_invalid_spec(world):
    """An outdated CRD can admit an invalid spec."""
    operator = world.operator()
    world.apply(function_memoryMiB=7)
    assert "spec.function.memoryMiB" in world.wait_for_end("False", "InvalidSpec")["message"]
    ended = {"succeeded": "False", "reason": "InvalidSpec", "method": ""}
    registry = operator.operator.metrics.registry
    assert registry.get_sample_value("gradsharding_rounds_total", ended) == 1


def test_operator_rejects_disallowed_function(world):
    world.operator(wiring={"choose_platform": choose_platform})
    world.upload(1, 2)
    lambda_ = {"functionName": "somebody-elses", "region": "us-east-1"}
    world.apply(
        updates_maxCount=2,
        function={"platform": "Lambda", "lambda": lambda_, "memoryMiB": 256, "timeoutSeconds": 60},
    )
    assert (
        "GRADSHARDING_LAMBDA_FUNCTIONS"
        in world.wait_for_end("False", "FunctionNotAllowed")["message"]
    )

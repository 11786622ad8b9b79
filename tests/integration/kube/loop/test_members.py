"""Series with members, run by the real operator."""

import json

import kmock
import pytest
import safetensors.numpy
from support.e2e.waiting import wait_for
from support.member_series import UPDATES, access_document, evaluate_current_model, invite, members
from support.operator_series import Training
from support.round_kit import tensors, upload
from support.sweeps import soak


@pytest.fixture
def training(world, eager):
    return Training(world)


def apply(training, names, **spec):
    return training.apply(members=members(names), template={"updates": UPDATES}, **spec)


def until_awaited(training, names):
    training.world.cluster.wait(
        lambda: training.get().get("status", {}).get("awaited") == names, f"awaited: {names}"
    )


def test_changed_members_reach_collecting_round(world, training):
    training.send(1)
    invite(world.bucket, apply(training, ["1", "slow"], rounds=1), "slow")
    world.operator()
    until_awaited(training, ["slow"])
    updates = world.get("digits-1")["status"]["updates"]
    assert updates["awaited"] == ["slow"]
    assert "2.safetensors" in updates["firstRejection"]
    world.cluster.wait(lambda: world.events("UpdatesRejected"), "the non-member's Event")
    training.patch(members=members("1"))
    assert training.events("TooFewMembers")[0][0] == "Warning"
    assert access_document(world.bucket, "slow")["revoked"] == "removed"
    training.patch(members=members("12"))
    training.until("Finished")
    assert training.created() == ["digits-1"]
    assert not {"awaited", "firstRejection"} & set(world.get("digits-1")["status"]["updates"])
    assert not {"awaited", "warnings"} & set(training.get()["status"])
    assert len(training.events("TooFewMembers")) == 1


def test_edits_reach_a_collecting_round_only_within_its_sample(world, training):
    training.send(1)
    apply(training, "12345", rounds=1, sampling={"count": 3, "seed": 4})
    world.operator()
    until_awaited(training, ["3"])
    assert world.get("digits-1")["spec"]["members"] == members("123")
    training.patch(members=members("12456"))
    training.until("Finished")
    assert training.get()["status"]["delivered"] == "2/2"


def test_round_without_a_quorum_is_replaced_with_a_wider_sample(world, training):
    training.send(1)
    training.apply(
        members=members("123"),
        rounds=1,
        sampling={"count": 2, "seed": 0},  # it draws 3, which never delivers
        template={"updates": UPDATES | {"minCount": 2, "deadlineSeconds": 1}},
    )
    world.operator()
    training.until("Finished")
    assert training.created() == ["digits-1", "digits-1"]
    assert training.get()["status"]["delivered"] == "2/3"


def test_rejection_reaches_its_member_and_outlasts_the_operator(world, training):
    key = "digits/1/updates/slow.safetensors"
    training.send(1)
    upload(world.bucket, key, {"layer.weight": tensors(1, 400)["layer.weight"]}, prefix="")
    invite(world.bucket, apply(training, ["1", "2", "slow"], rounds=1), "slow")
    first = world.operator()
    [receipt] = wait_for(
        "the receipt", lambda: access_document(world.bucket, "slow").get("receipts"), 60
    )
    assert (receipt["round"], receipt["etag"]) == (1, world.bucket.stat(key).etag)
    assert "layer.bias" in receipt["rejection"]
    # The status is written after the access documents.
    training.until("Collecting")
    wait_for("the message", lambda: receipt["rejection"] in training.succeeded()["message"], 60)
    assert world.get("digits-1")["status"]["updates"]["rejections"] == [
        {"key": key, "etag": receipt["etag"], "cause": receipt["rejection"]}
    ]
    first.stop()
    signed = access_document(world.bucket, "slow")["runner"]["signed"]
    world.operator()
    wait_for(
        "a renewal", lambda: access_document(world.bucket, "slow")["runner"]["signed"] > signed, 60
    )
    assert access_document(world.bucket, "slow")["receipts"] == [receipt]
    upload(world.bucket, key, tensors(1, 400), prefix="")
    training.until("Finished")
    assert "receipts" not in access_document(world.bucket, "slow")
    updates = world.get("digits-1")["status"]["updates"]
    assert (updates["participants"], updates.get("rejections")) == (3, None)


def reject_changes_of_members(request):
    """Keep the round's own list outdated, as if the series were slower than the round."""
    if "spec" in request.data:
        raise kmock.KubernetesError(409, "Conflict", "the round has changed")


def test_member_removed_while_no_operator_runs_does_not_count(world, training):
    apply(training, "123", rounds=1)
    first = world.operator()
    until_awaited(training, ["1", "2", "3"])
    first.stop()
    training.send(1)
    upload(world.bucket, "3.safetensors", tensors(3, 400), 10, "digits/1/updates/")
    training.patch(members=members("12"))
    world.cluster.before_write = reject_changes_of_members
    world.operator()
    training.until("Finished")
    assert world.get("digits-1")["spec"]["members"] == members("123")
    manifest = json.loads(world.bucket.get("digits/1/model.safetensors.manifest.json"))
    assert manifest["members"] == ["1", "2"]
    assert training.get()["status"]["delivered"] == "2/2"
    assert [one["key"] for one in manifest["rejected"]] == ["digits/1/updates/3.safetensors"]


def test_unused_member_causes_event(world, training):
    training.send(1, 2, 3, 4)
    updates = UPDATES | {"deadlineSeconds": 1}
    training.apply(members=members(["1", "2", "slow"]), template={"updates": updates}, rounds=4)
    world.operator()
    training.until("Finished")
    ((kind, message),) = training.events("MemberUnused")
    assert (kind, "slow" in message) == ("Warning", True)


def without_lapses(status):
    """A slow restart outlasts a short invitation, which the status then rightly reports."""
    warnings = [row for row in status.get("warnings", ()) if row["code"] != "InvitationExpired"]
    return status | {"expired": None, "warnings": warnings}


@pytest.mark.parametrize("reason", [soak("Finished"), soak("RoundFailed"), "Suspended"])
def test_idle_series_keeps_renewing_after_restart(world, training, reason):
    if reason == "Finished":
        training.send(1)
    template = {"updates": UPDATES | {"deadlineSeconds": 1}}
    document = training.apply(
        members=members("12"), template=template, rounds=1, suspend=reason == "Suspended"
    )
    invite(world.bucket, document, "1", lifetime=3)
    first = world.operator()
    training.until(reason)
    first.stop()
    status, expires = training.get()["status"], access_document(world.bucket, "1")["expires"]
    second = world.operator()
    world.cluster.wait(
        lambda: access_document(world.bucket, "1")["expires"] > expires + 3, "renewals"
    )
    assert without_lapses(training.get()["status"]) == without_lapses(status)
    assert second.operator.series.unfinished == (reason != "Finished")


def test_finished_series_revokes_and_continues(world, training):
    training.send(1, 2)
    document = apply(training, "12", rounds=1)
    for name in "12":
        invite(world.bucket, document, name)
    world.operator()
    training.until("Finished")
    training.patch(rounds=2)
    training.until_round(2, "Finished")
    assert "digits/2/model" in json.dumps(access_document(world.bucket, "1"))
    training.patch(members=members("1"))
    world.cluster.wait(lambda: "revoked" in access_document(world.bucket, "2"), "the notice")


def test_failed_renewal_of_finished_series_causes_only_an_event(world, training):
    training.send(1)
    apply(training, "12", rounds=1)
    first = world.operator()
    training.until("Finished")
    first.stop()
    world.secret("store")
    world.operator()
    assert training.events("SecretUnusable")[0][0] == "Warning"
    assert training.succeeded()["reason"] == "Finished"


def test_series_succeeds_only_once_final_model_is_evaluated(world, training):
    training.send(1)
    apply(training, "12", rounds=1, evaluation={}, best={"metric": "loss", "mode": "Min"})
    first = world.operator()
    world.cluster.wait(
        lambda: "evaluation" in (training.succeeded() or {}).get("message", ""), "the last round"
    )
    assert (training.succeeded()["status"], training.pointer().state) == ("Unknown", "Finished")
    assert training.get()["status"]["awaited"] == ["1", "2"]
    assert training.succeeded()["reason"] == "Evaluating"
    first.stop()
    for member in "12":
        evaluate_current_model(world.bucket, member, 0.25)
    world.operator()
    training.until("Finished")
    best = training.get()["status"]["best"]
    assert (best["model"], best["value"]) == (training.pointer().best.key, 0.25)


def test_series_without_rounds_fails_if_nobody_scores(world, training):
    key = "digits/0/model.safetensors"
    world.bucket.put(key, safetensors.numpy.save(tensors(0, 400)))
    evaluation = {"deadlineSeconds": 1}
    apply(training, "12", rounds=0, evaluation=evaluation, initialModel={"key": key})
    world.operator()
    condition = training.until("NoScores")
    assert condition["status"] == "False"
    assert "AggregationRound" not in condition["message"]


def test_series_without_rounds_succeeds_without_creating_one(world, training):
    key = "digits/0/model.safetensors"
    world.bucket.put(key, safetensors.numpy.save(tensors(0, 400)))
    apply(training, "12", rounds=0, evaluation={}, initialModel={"key": key})
    world.operator()
    until_awaited(training, ["1", "2"])
    for member in "12":
        evaluate_current_model(world.bucket, member, 0.5)
    training.until("Finished")
    assert [one["status"] for one in training.get()["status"]["conditions"]] == ["True"]
    assert training.created() == []

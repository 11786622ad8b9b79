"""A series and its rounds are restored from a backup, or get another connection to their store."""

import json
import threading
from dataclasses import replace

import pytest
import safetensors.numpy
from support.backups import lose_cluster, restore
from support.kubernetes_mock import NAMESPACE, ROUNDS, SERIES
from support.member_series import UPDATES, members
from support.operator_series import Training
from support.operators import FAST, KEYS
from support.round_kit import keys_under, tensors, upload
from support.secure_kit import SERIES_ID, MemoryRound, identity_of, make_roster
from support.unpinned_series import begin_unpinned

from gradsharding._shared.secure.phases import Phase, message_key

PREFIX = "digits/1/updates/"


@pytest.fixture
def training(world, eager):
    return Training(world)


def apply(training, names):
    updates = UPDATES | {"minCount": 1}
    training.apply(members=members(names), template={"updates": updates}, rounds=1)


def send(world, name):
    upload(world.bucket, f"{name}.safetensors", tensors(int(name), 400), 10, PREFIX)


def until_awaited(training, names):
    training.world.cluster.wait(
        lambda: training.get().get("status", {}).get("awaited") == list(names), f"awaited: {names}"
    )


def participants(world):
    manifest = json.loads(world.bucket.get("digits/1/model.safetensors.manifest.json"))
    return [row["key"].removeprefix(PREFIX) for row in manifest["participants"]]


@pytest.mark.parametrize("keeps_owner", [False, True])
def test_restored_round_does_not_count_a_removed_member(world, training, keeps_owner):
    apply(training, "12")
    send(world, "2")
    world.operator()
    until_awaited(training, "1")
    series, [round_] = lose_cluster(world)
    send(world, "1")
    restore(world, ROUNDS, round_, keeps_owner=keeps_owner)
    operator = world.operator()
    waiting = world.wait_for("Succeeded", name="digits-1")
    assert waiting["reason"] == "AwaitingSeries"
    assert operator.operations == []

    series["spec"]["members"] = members("1")
    restore(world, SERIES, series)
    training.until("Finished")
    assert participants(world) == ["1.safetensors"]
    assert training.get()["status"]["try"] == 1


def test_pruned_round_that_is_restored_after_the_end_does_not_collect(world, training):
    training.send(1, 2)
    training.apply(rounds=2)
    world.operator()
    training.until("Finished")
    series, rounds = lose_cluster(world)
    world.bucket.delete(keys_under(world.bucket, "digits/1/model"))
    restore(world, SERIES, series)
    operator = world.operator()
    training.until("Finished")
    operator.operations.clear()
    for round_ in rounds:
        restore(world, ROUNDS, round_)
    world.cluster.wait(lambda: not training.rounds(), "the deletion of the restored rounds")
    assert operator.operations == []


def test_round_whose_series_never_comes_runs_without_its_label(world, training):
    apply(training, "1")
    world.operator()
    until_awaited(training, "1")
    _, [round_] = lose_cluster(world)
    send(world, "1")
    restore(world, ROUNDS, round_)
    world.operator()
    label = "gradsharding.dev/series"
    assert label in world.wait_for("Succeeded", name="digits-1")["message"]
    world.cluster.patch(ROUNDS, NAMESPACE, "digits-1", {"metadata": {"labels": {label: None}}})
    world.wait_for_end(name="digits-1")


def test_secure_round_keeps_its_phase_through_a_restore_and_a_new_endpoint(world, training):
    names = "abcd"
    sites = MemoryRound(make_roster(names))
    world.bucket.put("digits/0.safetensors", safetensors.numpy.save(tensors(0, 400)))
    training.apply(
        members=[{"name": name, "publicKey": identity_of(name).public_key} for name in names],
        secureAggregation={"id": SERIES_ID},
        initialModel={"key": "digits/0.safetensors"},
        template={"updates": UPDATES | {"deadlineSeconds": 600}},
    )
    begin_unpinned(world.bucket, training.get())
    for name in names:
        world.bucket.put(message_key(PREFIX, Phase.KEYS, name), sites.step(name, Phase.KEYS))

    def awaits_shares():
        return "(Shares)" in (training.succeeded() or {}).get("message", "")

    world.operator()
    world.cluster.wait(awaits_shares, "the second phase")
    series, [round_] = lose_cluster(world)
    world.ahead += 3600
    messages = list(world.bucket.list(PREFIX))
    restore(world, SERIES, series)
    restore(world, ROUNDS, round_)
    world.operator()
    world.cluster.wait(awaits_shares, "the same phase")
    training.patch(template={"store": {"endpoint": "http://moved.svc:9000"}})
    world.cluster.wait(lambda: len(training.created()) == 4 and awaits_shares(), "the same phase")
    assert training.created() == ["digits-1"] * 4
    assert list(world.bucket.list(PREFIX)) == messages
    assert training.pointer().collects(1)


def test_round_whose_secret_is_gone_is_created_again_with_its_updates(world, training):
    apply(training, "12")
    send(world, "1")
    first = world.operator()
    until_awaited(training, "2")
    first.stop()
    world.secret("new", **KEYS)
    world.cluster.delete("secrets", NAMESPACE, "store")
    training.patch(template={"store": {"credentialsSecretName": "new"}})
    send(world, "2")
    world.operator(timing=replace(FAST, clean_up=0.2))
    training.until("Finished")
    assert participants(world) == ["1.safetensors", "2.safetensors"]
    assert training.get()["status"]["try"] == 1


def test_update_that_closes_the_round_counts_as_delivered(world, training):
    apply(training, "123")
    training.send(1)
    may_commit = threading.Event()
    world.operator(on_operation=lambda op, _key: op == "complete_upload" and may_commit.wait())
    try:
        until_awaited(training, "3")
        send(world, "3")
        training.until("Aggregating")
        assert training.get()["status"]["delivered"] == "3/3"
    finally:
        may_commit.set()


def test_users_round_with_the_labels_of_a_series_runs_and_stays(world, training):
    training.send(1)
    training.apply(rounds=2)
    world.operator()
    training.until_round(2, "Collecting")
    variant = world.get("digits-1")
    variant["metadata"]["name"] = "variant"
    variant["spec"]["output"]["key"] = "variant/model.safetensors"
    restore(world, ROUNDS, variant)
    world.wait_for_end(name="variant")
    training.send(2)
    training.until("Finished")
    assert world.exists("variant")

"""A series that waits for silent members, run by the real operator."""

import re

from support.member_series import UPDATES, members
from support.operator_series import Training
from support.round_kit import tensors, upload

from gradsharding.api.members import Sampling


def start(world, min_count=2, **fields):
    training = Training(world)
    updates = UPDATES | {"deadlineSeconds": 1, "minCount": min_count}
    training.apply(template={"updates": updates}, onSilentMembers="Wait", **fields)
    world.operator()
    return training


def test_round_waits_until_its_members_deliver_or_the_policy_changes(world, eager):
    training = start(world, members=members("12"), rounds=2, onRoundFailure="Skip")
    assert "silent: 1, 2" in training.until("MembersSilent")["message"]
    assert training.get()["status"]["awaited"] == ["1", "2"]
    announced = training.pointer().deadline
    world.cluster.wait(lambda: training.pointer().deadline > announced, "a new deadline")

    training.send(1)
    training.until_round(2, "MembersSilent")
    training.patch(onSilentMembers="Fail")
    training.until("Finished")
    status = training.get()["status"]
    assert (status["succeeded"], status["skipped"]) == (1, 1)
    assert training.created() == ["digits-1", "digits-2"]


def test_round_after_a_skipped_one_has_twice_the_renewals(world, eager):
    training = start(world, members=members("123"), rounds=2, onRoundFailure="Skip")
    for number in (1, 2):
        prefix = f"digits/{number}/updates/"
        upload(world.bucket, "1.safetensors", tensors(1), prefix=prefix)
        world.bucket.put(f"{prefix}2.safetensors", b"damaged")

    def has_more_than_three():
        return re.search("renewals left: [45]", str(training.get().get("status")))

    world.cluster.wait(has_more_than_three, "a longer wait")
    assert training.pointer().round == 2


def test_jump_of_the_clock_renews_the_deadline_under_any_policy(world, eager):
    training = Training(world)
    training.apply(template={"updates": UPDATES | {"deadlineSeconds": 600}}, members=members("12"))
    world.operator()
    training.until_round(1, "Collecting")
    world.ahead += 3600
    world.cluster.wait(lambda: training.pointer().deadline > world.now(), "a new deadline")
    assert training.created() == ["digits-1"]


def test_discarding_the_last_round_ends_the_wait(world, eager):
    training = start(world, members=members("12"), rounds=2)
    training.send(1)
    training.until_round(2, "MembersSilent")
    training.patch(rounds=1, discardedRounds=[2])
    training.until("Finished")
    assert training.rounds() == ["digits-1"]


def test_silent_sample_grows_until_a_member_delivers(world, eager):
    training = start(world, min_count=1, members=members("123"), rounds=1, sampling={"count": 1})
    training.until("MembersSilent")
    assert training.pointer().sample == Sampling(3).draw("123", 1)
    upload(world.bucket, "4.safetensors", tensors(1), prefix="digits/1/updates/")
    training.patch(members=members("1234"))
    training.until("Finished")
    assert training.get()["status"]["succeeded"] == 1


def test_lowering_min_count_closes_the_waiting_round_with_its_update(world, eager):
    training = start(world, members=members("12"), rounds=1)
    upload(world.bucket, "1.safetensors", tensors(1), prefix="digits/1/updates/")
    training.until("MembersSilent")
    training.patch(template={"updates": {"minCount": 1}})
    training.until("Finished")
    assert training.get()["status"]["succeeded"] == 1

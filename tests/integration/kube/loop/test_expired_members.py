"""A series whose invitations have expired, run by the real operator."""

import time

from support.member_series import UPDATES, invite, members
from support.operator_series import Training

from gradsharding._coordinator.series.access import MemberServices
from gradsharding.api.series import parse_series


def test_series_creates_no_round_until_enough_members_are_invited_again(world, eager):
    training = Training(world)
    document = training.apply(
        members=members("123"),
        template={"updates": UPDATES},
        rounds=1,
        onRoundFailure="Skip",
        onSilentMembers="Wait",
    )
    buckets = (world.bucket,) * 3
    yesterday = MemberServices(parse_series(document), *buckets, lambda: time.time() - 24 * 3600)
    for name in "23":
        yesterday.invite(name, 3600, False)
    world.operator()

    message = training.until("MembersExpired")["message"]
    assert "2, 3" in message
    assert "gradsharding invite" in message
    assert training.get()["status"]["expired"] == ["2", "3"]
    assert training.events("InvitationExpired")[0][0] == "Warning"
    assert training.events("MembersExpired") == [("Warning", message)]
    assert (training.pointer().round, training.pointer().deadline) == (1, None)
    assert training.created() == []

    invite(world.bucket, document, "2")
    training.patch(rounds=2)  # an edit makes the operator look at once
    training.until_round(1, "Collecting")
    assert training.get()["status"]["expired"] == ["3"]
    assert training.pointer().deadline is not None

    training.patch(members=members("12"))
    training.send(1, 2)
    training.until("Finished")
    status = training.get()["status"]
    assert (status["succeeded"], status["skipped"]) == (2, 0)
    assert not {"expired", "warnings"} & set(status)

"""How the wait for silent members ends outside a cluster, if they never return."""

from support.live_run import LiveRun
from support.member_series import UPDATES, members
from support.operator_series import FEDAVG
from support.series_kit import series

from gradsharding.errors.reason import Reason


def document(policy):
    template = FEDAVG | {"updates": UPDATES | {"deadlineSeconds": 1}}
    return series(
        template=template, initialModel=None, members=members("12"), onSilentMembers=policy
    )


def test_edit_applies_to_the_waiting_round(bucket, tmp_path):
    with LiveRun(bucket, tmp_path).start(document("Wait")) as run:
        assert "silent: 1, 2" in run.until_said("MembersSilent")
        run.save(document("Fail"))
        assert run.result().reason == Reason.QUORUM_NOT_MET


def test_runner_of_a_trial_does_not_wait(bucket, tmp_path):
    with LiveRun(bucket, tmp_path, awaits_store=False).start(document("Wait")) as run:
        assert run.result().reason == Reason.QUORUM_NOT_MET

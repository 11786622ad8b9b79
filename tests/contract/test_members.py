"""Sites without credentials follow a series that the CLI runs, through changes and crashes.

CI plays the same scenario with the operator, in tests/e2e/test_members.py.
"""

import pytest
from support import sampled_scenario
from support.cli_runner import CliRunner
from support.command_runs import Desk
from support.member_scenario import MODEL, Scenario

pytestmark = pytest.mark.soak


def play(desk, tolerance=1e-4, **changes):
    runner = CliRunner(desk, changes)
    try:
        Scenario(runner, desk.bucket, desk.folder).run(tolerance)
    finally:
        runner.kill()


def test_members_last_through_compressed_series_with_retention_on_imitated_aws(desk):
    # The first round reports the lowest loss, so the initial model stays the best one.
    best = {"metric": "loss", "mode": "Min"}
    # Each residual that is outstanding or dropped is at most half a quantization step, 6 / 254.
    play(desk, tolerance=0.1, compression="Int8", retention={"rounds": 2}, best=best)
    kept = [number for number in range(1, 8) if desk.bucket.stat(MODEL.format(round=number))]
    # Rounds 2 and 5 score these two with other sites than the best model had, so either may be better.
    assert kept == [1, 4, 6, 7]


def test_sampled_series_finishes_with_an_earlier_site(desk):
    runner = CliRunner(desk, {})
    try:
        sampled_scenario.play(runner, desk.bucket, desk.folder)
    finally:
        runner.kill()


def test_members_last_through_series_on_imitated_aws(desk):
    play(desk)


def test_members_last_through_series_on_seaweedfs(seaweedfs, tmp_path):
    desk = Desk(seaweedfs, tmp_path)
    play(desk)
    seaweedfs.remove_bucket(desk.name)

"""``retention.updates`` in a real series, with a site of an earlier release."""

from support.cli_runner import CliRunner
from support.kept_updates_scenario import LAST, compare


def test_pruning_updates_changes_no_model_although_the_runner_is_killed(desk):
    runner = CliRunner(desk, {})
    try:
        compare(runner, desk.store, desk.bucket, desk.folder)
    finally:
        runner.kill()
    status, _, err = desk.call("verify", str(runner.file), "--round", str(LAST))
    assert status == 0, err
    status, _, err = desk.call("verify", str(runner.file), "--round", "1")
    assert status != 0
    assert "spec.retention.updates" in err
    assert "spec.retention.rounds" not in err
    status, out, err = desk.call("report", str(runner.file))
    assert status == 0, err
    assert "pruned" not in out  # which would say that the model is gone

"""What the follower of a trial tells the user about a round that cannot succeed or lacks sites."""

from collections import deque
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import pytest

from gradsharding._coordinator.rounds.participation import SITTING_OUT, Participation
from gradsharding._tools.reports.report import RoundSummary, SeriesReport
from gradsharding._tools.trials.events import Warned
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.following import Follower
from gradsharding._tools.trials.sites.on_workers import WorkerSites
from gradsharding._tools.watching.watcher import Snapshot
from gradsharding.cli.reports.comparing.runs import Run
from gradsharding.cli.reports.comparing.tables import note_rows
from gradsharding.trials import TrialFailed


def snapshot_of(*rounds, **rejections):
    report = SeriesReport("trial", "Unfinished", "simulation", 1, 9, rounds)
    return Snapshot(report, None, False, rejections=rejections)


def follow(*snapshots, logged=()):
    """Return the warnings."""
    folder = TrialFolder(Path("trial"))
    events = []
    watcher = SimpleNamespace(poll=iter(snapshots).__next__)
    log = SimpleNamespace(new_warnings=list)
    runner = SimpleNamespace(has_news=Event(), has_ended=True, error=None, log=log)
    follower = Follower(folder, SimpleNamespace(check=lambda: None), watcher, events.append)
    follower.run(runner, WorkerSites(None, folder, deque(logged)), since=1, poll_seconds=0)
    return [event.message for event in events if isinstance(event, Warned)]


@pytest.mark.parametrize(("code", "named"), [("SatOut", ["a", "b"]), ("PartialLoad", ["a"])])
def test_equal_warnings_are_repeated_only_for_sites_that_sit_out(code, named):
    logged = [(name, f"{code}: any wording") for name in "aba"]
    warnings = follow(snapshot_of(RoundSummary(1, "Succeeded", "")), logged=logged)
    assert [warning.partition(":")[0] for warning in warnings] == named


def test_faulty_update_that_arrives_during_a_poll_is_named():
    current = RoundSummary(1, "Open", "")
    during = snapshot_of(current, north="no majority")
    after = snapshot_of(current, north="no majority", south="wrong shape")
    with pytest.raises(TrialFailed, match="south: wrong shape"):
        follow(during, after)


@pytest.mark.parametrize(
    ("south", "helps"), [(Participation("Unused"), True), (SITTING_OUT, False)]
)
def test_lower_quorum_is_suggested_unless_every_site_sat_out(south, helps):
    clients = {"north": SITTING_OUT, "south": south}
    failed = RoundSummary(
        1, "Skipped", "", "QuorumNotMet: too few", clients=clients, reason="QuorumNotMet"
    )
    warnings = follow(snapshot_of(failed, RoundSummary(2, "Succeeded", "")))
    assert any("--min-clients" in warning for warning in warnings) == helps


def rounds_with(outcome):
    """North and south have the outcome in rounds 1 and 2, and west in a discarded round."""
    clients = {"north": outcome, "south": outcome, "west": Participation("Used")}
    return snapshot_of(
        RoundSummary(1, "Succeeded", "", clients=clients),
        RoundSummary(2, "Succeeded", "", clients=clients),
        RoundSummary(3, "Succeeded", "", clients={"west": outcome}, discarded=True),
    )


def test_diverged_sites_are_named_with_their_rounds():
    (warning,) = follow(rounds_with(Participation("Excluded", "contains a NaN")))
    assert "north, south in rounds 1-2" in warning
    assert "contains a NaN" in warning
    assert "west" not in warning


@pytest.mark.parametrize("status", ["Used", "Unchosen", "Surplus", "Late"])
def test_valid_updates_cause_no_warning(status):
    assert follow(rounds_with(Participation(status))) == []


@pytest.mark.parametrize("outcome", [Participation("Excluded"), SITTING_OUT])
def test_comparison_names_the_trial_whose_sites_diverged(outcome):
    healthy = Run("slow", rounds_with(Participation("Used")).report, ())
    diverged = Run("fast", rounds_with(outcome).report, ())
    notes = note_rows([healthy, diverged])
    assert [name for name, note in notes if "north, south in rounds 1-2" in note] == ["fast"]

"""What a trial concludes and prints from the state of its series."""

from types import SimpleNamespace

import pytest

from gradsharding._coordinator.rounds.participation import ABSENT, Participation
from gradsharding._tools.reports.report import RoundSummary, SecureSummary, SeriesReport
from gradsharding._tools.trials import stalls
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.sites.as_processes import ProcessSites
from gradsharding._tools.watching.watcher import Snapshot
from gradsharding.cli.live import showing_series
from gradsharding.cli.reports.series_table import incomplete_rows
from gradsharding.cli.simulating.ending import ending_rows
from gradsharding.errors.reason.rejection_code import BY_VALUES, CHANGED_WHILE_READ


def report_of(*rounds):
    return SeriesReport("trial", "Unfinished", "simulation", 1, 9, rounds)


@pytest.mark.parametrize(
    ("states", "since", "has_ended", "named"),
    [
        ("Succeeded Skipped Skipped Open", 1, False, None),
        ("Succeeded Skipped Skipped Skipped Open", 1, False, "rounds 2 to 4"),
        ("Succeeded Skipped Skipped Skipped Open", 5, False, None),
        ("Skipped Skipped Succeeded Skipped Open", 1, False, None),
        ("Succeeded Skipped", 2, True, "round 2"),
        ("Skipped Succeeded", 1, True, None),
    ],
)
def test_only_repeated_or_final_failures_end_a_trial(states, since, has_ended, named):
    rounds = [
        RoundSummary(number, state, "", "NaN") for number, state in enumerate(states.split(), 1)
    ]
    cause = stalls.describe_failed_rounds(report_of(*rounds), since, has_ended)
    if named is None:
        assert cause is None
    else:
        assert f"{named} failed: NaN" in cause


def test_update_that_is_being_replaced_does_not_end_a_trial():
    rejections = {"north": CHANGED_WHILE_READ, "south": "wrong shape"}
    snapshot = Snapshot(report_of(), None, False, rejections=rejections)
    assert stalls.lasting_rejection(snapshot, "north") is None
    assert stalls.lasting_rejection(snapshot, "south") == "wrong shape"


@pytest.mark.parametrize(("south", "stops"), [(ABSENT, False), (Participation("Waiting"), True)])
def test_verdict_on_values_ends_a_trial_only_once_all_have_delivered(south, stops):
    clients = {"north": Participation("Waiting"), "south": south}
    report = report_of(RoundSummary(1, "Open", "", "", clients=clients))
    snapshot = Snapshot(report, None, False, rejections={"north": f"{BY_VALUES}far larger"})
    assert (stalls.lasting_rejection(snapshot, "north") is not None) == stops


def test_ending_counts_the_rounds_without_each_sites_update(tmp_path):
    outcomes = [("Rejected", "Used"), ("Excluded", "Rejected"), ("Used", "SatOut")]
    rounds = [
        RoundSummary(n, "Succeeded", "", "", clients={"a": Participation(a), "b": Participation(b)})
        for n, (a, b) in enumerate(outcomes, 1)
    ]
    results = SimpleNamespace(report=report_of(*rounds), final_model="", best_model=None)
    rows = dict(ending_rows(TrialFolder(tmp_path), results, True))
    assert rows["left out"] == "the updates of a in 2 rounds; b in 1 round"


@pytest.mark.parametrize(
    ("phase", "awaited", "threshold", "blocking"),
    [
        ("Update", [], 2, "south"),
        ("Update", ["south"], 2, None),
        ("Update", [], 1, None),
        ("Keys", [], 2, None),
    ],
)
def test_secure_round_is_blocked_only_if_too_few_sites_remain(phase, awaited, threshold, blocking):
    clients = {"north": Participation("Waiting"), "south": ABSENT}
    secure = SecureSummary("", threshold, phase=phase, awaited=awaited)
    current = RoundSummary(1, "Open", "", clients=clients, members=tuple(clients), secure=secure)
    snapshot = Snapshot(report_of(current), SimpleNamespace(min_count=1), False)
    assert stalls.blocking_site(snapshot) == blocking


def test_sites_start_only_after_the_runner_has_replaced_an_old_deadline():
    started = []
    runner = SimpleNamespace(has_opened_round=False, has_ended=False)
    sites = ProcessSites(None, runner, started.append, {"north": "its launch"}, (), None)
    snapshot = Snapshot(report_of(), SimpleNamespace(has_ended=False, deadline=1), False)

    sites.follow(snapshot)
    assert started == []

    runner.has_opened_round = True
    sites.follow(snapshot)
    assert started == ["its launch"]


def round_of(number, state, **statuses):
    clients = {name: Participation(status) for name, status in statuses.items()}
    return RoundSummary(number, state, "", clients=clients, members=tuple(clients))


def test_rounds_that_lacked_a_site_are_counted():
    rounds = [
        round_of(number, "Succeeded", north="Used", south=status)
        for number, status in enumerate(("Used", "Unchosen", "Absent", "Late", "Excluded"), 1)
    ]
    assert list(incomplete_rows(report_of(*rounds[:2]))) == []
    assert dict(incomplete_rows(report_of(*rounds)))["incomplete"].startswith("3 of ")


def test_piped_output_has_each_delivery_once_before_the_outcome(capsys):
    collecting = round_of(1, "Open", north="Waiting", south="Absent", west="Absent")
    ended = round_of(1, "Succeeded", north="Used", south="Used", west="Absent")
    with showing_series() as show:
        for summary in (collecting, ended, ended):
            show(Snapshot(report_of(summary), None, False))

    assert [line.split(" ", 1)[1] for line in capsys.readouterr().out.splitlines()] == [
        "round 1: open",
        "round 1, north: delivered",
        "round 1, south: delivered",
        "round 1: succeeded with 2 of 3 members",
    ]

"""What ``watch`` does for an event does not grow with the series' history."""

import sys
from dataclasses import replace

import pytest
from support.long_history import add_round
from support.series_kit import series

from gradsharding._tools.reports.reader import SeriesReader
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.watching.scalars import ExportFailed, scalars_of
from gradsharding._tools.watching.watcher import Snapshot
from gradsharding.api.series import parse_series
from gradsharding.cli.commands.watch import _Outputs
from gradsharding.cli.live import showing_series, view
from gradsharding.cli.reports.long_history import TERMINAL_ROUNDS
from gradsharding.sdk import Outlier

MEMBERS = [f"site-{index}" for index in range(200)]
LOSSES = dict.fromkeys(MEMBERS, 1.0) | {"site-3": 2.0}


class Tracker:
    def __init__(self):
        self.batches = []
        self.is_down = False

    def write(self, scalars, _state):
        if self.is_down:
            raise ExportFailed("down")
        self.batches.append(scalars)


class Followed:
    def __init__(self, bucket, **options):
        document = series(rounds=999, members=[{"name": name} for name in MEMBERS])
        del document["spec"]["template"]["updates"]["maxCount"]
        self.spec = parse_series(document)
        self.bucket = bucket
        self.rounds = 0
        runtime = Runtime(open_buckets=lambda *_: (bucket, bucket))
        self.reader = SeriesReader(self.spec, runtime, **options)

    def add(self, rounds):
        for _ in range(rounds):
            self.rounds += 1
            add_round(self.bucket, self.spec, self.rounds, LOSSES)

    def after(self, rounds):
        self.add(rounds)
        return Snapshot(self.reader.update(self.spec, None), None, False)


@pytest.fixture
def followed(bucket):
    return Followed(bucket)


def lines_run(action):
    """Count the product's lines that this thread runs. Unlike time, that is the same everywhere."""
    count = 0

    def trace(frame, *_):
        nonlocal count
        if not frame.f_globals.get("__name__", "").startswith("gradsharding"):
            return None
        count += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(previous)
    return count


def test_new_round_reads_no_members_values_of_earlier_rounds(followed, capsys):
    outputs = _Outputs(None, [Tracker()])
    with showing_series() as show:

        def follow(rounds):
            snapshot = followed.after(rounds)
            show(snapshot)
            view(snapshot, 0)
            outputs.write(snapshot)

        costs = []
        follow(1)
        follow(TERMINAL_ROUNDS)  # the cost grows until so many rounds have been printed
        for rounds in (5, 19):
            follow(rounds)
            follow(0)
            followed.add(1)
            costs.append(lines_run(lambda: follow(0)))
    # A few quick passes over the list of rounds remain.
    assert costs[1] - costs[0] < 20 * len(MEMBERS)
    assert capsys.readouterr().out.count(f"round {TERMINAL_ROUNDS + 15}: succeeded") == 1


def test_following_gives_the_same_report_as_reading(followed):
    for rounds in (2, 1, 0, 3):
        latest = followed.after(rounds).report
    assert latest.outliers == (Outlier("site-3", "loss", 1, 6, is_current=True),)
    assert latest == followed.reader.read()


def test_values_of_old_rounds_are_dropped_while_following(bucket):
    followed = Followed(bucket, max_updates=3 * len(MEMBERS))
    for _ in range(6):
        latest = followed.after(1).report
    assert [summary.round for summary in latest.rounds if summary.sites] == [4, 5, 6]
    assert latest.rounds == followed.reader.read().rounds


def test_tracker_gets_each_value_once(followed):
    tracker = Tracker()
    outputs = _Outputs(None, [tracker])
    for rounds in (3, 1, 0, 2):
        snapshot = followed.after(rounds)
        outputs.write(snapshot)
    pruned = tuple(replace(summary, files="Pruned") for summary in snapshot.report.rounds)
    outputs.write(replace(snapshot, report=replace(snapshot.report, rounds=pruned)))
    sent = [scalar for batch in tracker.batches for scalar in batch]
    assert sent == list(scalars_of(snapshot.report))


def test_tracker_gets_all_values_after_its_failure(followed):
    failing, healthy = Tracker(), Tracker()
    outputs = _Outputs(None, [failing, healthy])
    outputs.write(followed.after(2))
    snapshot = followed.after(1)
    failing.is_down = True
    assert outputs.write(snapshot) == "down"
    failing.is_down = False
    assert outputs.write(snapshot) == ""
    assert failing.batches[-1] == list(scalars_of(snapshot.report))
    assert {scalar.step for scalar in healthy.batches[-1]} == {3}


def test_page_of_a_long_series_is_not_written_for_each_event(followed, tmp_path):
    page = tmp_path / "report.html"
    outputs = _Outputs(page, [])
    outputs.write(followed.after(101))
    page.unlink()
    snapshot = followed.after(1)
    outputs.write(snapshot)
    assert not page.exists()
    outputs.write(replace(snapshot, has_ended=True))
    assert "102 of 999 succeeded" in page.read_text()

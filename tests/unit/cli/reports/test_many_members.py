"""Show a series with many members, a sample and evaluators."""

import re

from gradsharding._tools.reports.report import Participation, RoundSummary, SeriesReport
from gradsharding._tools.watching.watcher import Snapshot
from gradsharding.cli.live import view
from gradsharding.cli.reports.evaluations import model_table
from gradsharding.cli.reports.long_history import first_rows
from gradsharding.cli.reports.members import member_table
from gradsharding.cli.reports.series_page import series_page
from gradsharding.cli.reports.series_table import overview
from gradsharding.sdk import EvaluationSummary, SiteMetric

SITES = tuple(f"site-{index}" for index in range(1000))


def summary(number, state, statuses):
    clients = {SITES[index]: Participation(status) for index, status in statuses.items()}
    return RoundSummary(number, state, "key", clients=clients, members=tuple(clients))


def report(*rounds, **fields):
    return SeriesReport("trial", "Unfinished", "bucket", 1, 9, rounds, **fields)


def sampled(**scores):
    accuracy = SiteMetric(0.75, "lab", scores, "Max")
    return report(
        summary(1, "Succeeded", {2: "Used", 10: "Absent"}),
        summary(2, "Open", {2: "Waiting", 500: "Absent"}),
        members=(*SITES, *scores),
        sample=2,
        evaluators=tuple(scores),
        evaluations=(EvaluationSummary(1, "key", 1.0, {"accuracy": accuracy}, tuple(scores)),),
    )


def live_rows(history):
    text = view(Snapshot(history, None, False), 0).plain
    return [line.split() for line in text.split("\n\n")[-1].splitlines()[1:]]


def test_members_count_against_the_sample():
    history = sampled(lab=0.75)
    used = {row[0]: row[1] for row in member_table(history)[1:]}
    assert used == {"site-2": "1/1", "site-10": "0/1", "site-500": "0/0"}
    assert re.findall(r"[\d,]+", dict(overview(history))["sample"]) == ["2", "1,000", "997"]
    grid = ["site-2", "site-10", "site-500"]
    assert re.findall(r'<div title="(.*?)"', series_page(history)) == grid
    assert live_rows(history) == [["site-2", "delivered"], ["site-500", "awaited"]]


def test_one_evaluator_has_no_worst_site():
    history = sampled(lab=0.75)
    assert model_table(history) == [["model", "accuracy", "notes"], ["1", "0.75", ""]]
    for text in (series_page(history), view(Snapshot(history, None, False), 0).plain):
        assert "accuracy: 0.75 (lab)" in text
        assert "worst" not in text


def test_live_view_has_the_score_of_each_evaluator():
    rows = live_rows(sampled(lab=0.74, clinic=0.76))
    assert rows[-2:] == [["lab", "-", "0.74"], ["clinic", "-", "0.76"]]


def test_long_tables_start_with_the_members_that_are_missing():
    history = report(
        summary(1, "Succeeded", dict.fromkeys(range(1000), "Used") | {700: "Absent"}),
        summary(2, "Open", dict.fromkeys(range(1000), "Waiting") | {800: "Absent"}),
        members=SITES,
    )
    _, first, omitted = first_rows(member_table(history), 1)
    assert first[0] == "site-700"
    assert omitted[-1].startswith("999 more")
    assert live_rows(history)[0][0] == "site-800"

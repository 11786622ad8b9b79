"""The notes and the order of the table of members, and its curves."""

from dataclasses import replace

from support.html_page import Page
from support.outliers import find_outliers

from gradsharding._tools.reports.evaluations import site_metric
from gradsharding.cli.reports.members import member_table, member_warnings
from gradsharding.cli.reports.series_page import series_page
from gradsharding.cli.reports.series_table import aligned
from gradsharding.sdk import Participation, RoundSummary, SeriesReport

SITES = ("east", "north", "west")


def summary(number, sites=SITES, losses=None, **fields):
    clients = dict.fromkeys(sites, Participation("Used")) | fields.pop("clients", {})
    if losses:
        fields |= {"metrics": {"loss": 1.0}, "sites": {"loss": site_metric(losses, 1.0, "Min")}}
    return RoundSummary(number, "Succeeded", "key", clients=clients, members=sites, **fields)


def report(*rounds):
    made = SeriesReport("study", "Finished", "bucket", 1, len(rounds), rounds)
    return replace(made, members=rounds[0].members, outliers=find_outliers(rounds))


def notes(history):
    return [(row[0], row[-1]) for row in member_table(history)[1:] if row[-1]]


def test_warning_is_only_in_the_row_of_the_member_that_it_concerns():
    warnings = {"Odd": "the setting 'north' differs"}
    fields = {"warnings": warnings, "warned": {"Odd": ["west"]}}
    history = report(summary(1), summary(2, **fields), summary(3, **fields))
    assert notes(history) == [("west", "named in warning Odd in rounds 2-3")]
    ((_, text),) = member_warnings(history)
    assert text.endswith(warnings["Odd"])


def test_rejection_comes_first_and_stays_text():
    rejected = Participation("Rejected", "<img src=x>\x1b[2J")
    losses = {"east": 1, "north": 9, "west": 1}
    history = report(summary(1, losses=losses), summary(2, clients={"west": rejected}))
    table = member_table(history)
    assert [row[0] for row in table[1:]] == ["west", "north", "east"]
    assert table[1][-1] == f"1 rejected (round 2: {rejected.reason})"
    assert "\x1b" not in "".join(aligned(table))
    assert "img" not in Page(series_page(history)).tags


def test_thousand_members_start_with_the_outlier_and_have_few_curves():
    sites = tuple(f"site-{index}" for index in range(1000))
    losses = dict.fromkeys(sites, 1.0) | dict.fromkeys(sites[:300], 1.5)  # uneven data
    history = report(summary(1, sites, losses), summary(2, sites, losses | {"site-700": 1e300}))
    table = member_table(history)
    assert (len(table), table[1][0], table[1][-2]) == (1001, "site-700", "1e+300 !")
    page = series_page(history)
    assert page.count('<g class="site ') == 12
    assert 'lagging"><title>site-700</title>' in page
    assert 'text-anchor="end">5</text>' in page  # the axis ends near the other sites


def test_chart_does_not_cut_off_a_score_that_rises_late():
    rounds = []
    for number, score in enumerate([0.01, 0.01, 0.01, 0.9], 1):
        sites = {"accuracy": site_metric(dict.fromkeys(SITES, score), score, "Max")}
        rounds.append(summary(number, metrics={"accuracy": score}, sites=sites))
    assert "cut off" not in series_page(report(*rounds))

"""The layout of a large ancestry, and the labels of the sites' curves."""

from dataclasses import replace
from itertools import pairwise

import pytest
from support.html_page import Page

from gradsharding._tools.reports.shares import MemberTotals
from gradsharding.cli.reports import ancestry, charts
from gradsharding.cli.reports.members import member_table
from gradsharding.cli.reports.series_page import series_page
from gradsharding.sdk import (
    Ancestry,
    AncestryRound,
    EvaluationSummary,
    MemberShare,
    Participation,
    RoundSummary,
    SeriesReport,
    SiteMetric,
)


def report(rounds, names, **fields):
    shares = dict.fromkeys(names, MemberShare(50_000, 50_000, 1 / len(names)))
    numbers = range(1, rounds + 1)
    made = tuple(
        AncestryRound(
            n,
            f"{n}/model",
            "f" * 64,
            "x",
            n - 1 or None,
            "FedAvg",
            "NumExamples",
            {"lr": n},
            shares,
        )
        for n in numbers
    )
    totals = MemberTotals()
    for _ in numbers:
        totals.add(shares)
    return SeriesReport(
        "digits",
        "Finished",
        "bucket",
        1,
        rounds,
        tuple(RoundSummary(n, "Succeeded", f"{n}/model") for n in numbers),
        members=tuple(names),
        ancestry=Ancestry(made, totals=totals.by_member()),
        **fields,
    )


def test_large_ancestry_shows_the_newest_shares_and_counts_the_rest():
    large = report(1000, [f"hospital-{index}" for index in range(100)])
    lines = list(ancestry.terminal_lines(large))
    assert max(map(len, lines)) <= 80
    assert len(lines) < 1020
    page = series_page(large)
    assert "The shares of 900 earlier rounds are omitted" in page
    assert len(page) < 2_000_000


def test_page_says_that_a_members_examples_cover_all_rounds():
    history = report(3, ["north", "south"])
    clients = dict.fromkeys(history.members, Participation("Used"))
    rounds = []
    for summary in history.rounds:
        loss = summary.round / 8
        sites = {"loss": SiteMetric(loss, "north", dict.fromkeys(clients, loss), "Min")}
        fields = {"clients": clients, "members": history.members, "sites": sites}
        rounds.append(replace(summary, metrics={"loss": loss}, **fields))
    history = replace(history, rounds=tuple(rounds))

    header, north, _ = member_table(history)
    cells = dict(zip(header, north, strict=True))
    assert (cells["examples"], cells["train loss"]) == ("150,000", "0.375")
    section = series_page(history).partition("<h2>Members</h2>")[2].partition("</table>")[0]
    assert "Examples and shares cover all rounds" in section
    assert "150,000" in section


def test_names_stay_text():
    name = "<img src=x>\x1b[2J"
    small = report(1, [name])
    assert "\x1b" not in "".join(ancestry.terminal_lines(small))
    assert "img" not in Page(series_page(small)).tags


def test_each_curve_is_labelled():
    sites = {"east": 0.5, "a-very-long-name-of-a-hospital-17": 0.7}
    metrics = {"accuracy": SiteMetric(0.6, "east", sites, "Max")}
    evaluations = (EvaluationSummary(1, "1/model", 1.0, metrics, tuple(sites)),)
    page = series_page(report(1, list(sites), evaluations=evaluations))
    for label in ("east", "a-very-lo\N{HORIZONTAL ELLIPSIS}spital-17", "(mean)"):
        assert f">{label}</text>" in page


@pytest.mark.parametrize("values", [[0.0] * 5, [1.0] * 5, [0.5] * 21, [0.9, 0.1, 0.11, 0.5]])
def test_labels_keep_their_order_and_do_not_overlap(values):
    curves = [
        ("site", charts.chart("m", range(1), {0: value}, str, extent=(0, 1))) for value in values
    ]
    labels = sorted(charts.labels(curves), key=lambda label: label.y)
    for upper, lower in pairwise(labels):
        assert round(lower.y - upper.y, 1) >= charts.LINE_HEIGHT
        assert lower.end.y >= upper.end.y
    assert labels[0].y >= charts.TOP
    assert labels[-1].y < float(charts.labelled_view(labels).split()[-1])


def test_shortened_ancestry_refers_to_no_hidden_round():
    whole = report(5, ["north"])
    rounds = [replace(made, trainer_settings={"note": "x" * 50}) for made in whole.ancestry.rounds]
    whole = replace(whole, ancestry=replace(whole.ancestry, rounds=tuple(rounds)))
    text = "\n".join(ancestry.terminal_lines(whole, max_rounds=2))
    assert "x" * 50 in text
    assert "as in round 4" in text

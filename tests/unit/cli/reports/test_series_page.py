"""The HTML page and the table of a series."""

import re
import sys
from dataclasses import replace

import pytest

from gradsharding._tools.reports.report import Participation, RoundSummary, SeriesReport
from gradsharding.cli.reports import charts
from gradsharding.cli.reports.series_page import MAX_CLIENTS, series_page
from gradsharding.cli.reports.series_table import aligned, round_table
from gradsharding.sdk import EvaluationSummary, SiteMetric

USED, SURPLUS = Participation("Used"), Participation("Surplus", "maxCount was reached")


def report(rounds):
    return SeriesReport("digits", "Unfinished", "b", rounds[0].round, 1000, tuple(rounds))


def succeeded(number, **fields):
    return RoundSummary(number, "Succeeded", f"{number}/model.safetensors", **fields)


def test_user_text_is_escaped():
    text = '"><script src=x>\x1b'
    clients = {text: Participation("Rejected", text)}
    history = report(
        [succeeded(1, clients=clients, metrics={text: 1.0}, started_from=text, message=text)]
    )
    page = series_page(history)
    assert "&lt;script" in page
    assert not re.search(r"<script|<link|<img|href=|url\(|https?:", page)
    assert "\x1b" not in "".join(aligned(round_table(history)))


def test_grid_places_outcomes_by_round():
    outcomes = {3: USED, 4: USED, 5: SURPLUS, 7: USED}
    rounds = [
        succeeded(n, clients={"a": outcomes[n]} if n in outcomes else {}) for n in range(3, 8)
    ]
    page = series_page(report(rounds))
    assert 'class="Used" d="M0 1h2M4 1h1"><title>used in rounds 3-4, 7<' in page
    assert 'class="Surplus" d="M2 1h1"><title>surplus in round 5: maxCount was reached<' in page


def test_large_series_needs_few_elements():
    rounds = [
        succeeded(n, clients={f"c{i}": SURPLUS if (i + n) % 2 else USED for i in range(200)})
        for n in range(1, 301)
    ]
    page = series_page(report(rounds))
    assert page.count('<path class="Used"') == 200
    assert len(page) < 1_000_000


def test_omitted_clients_are_counted():
    clients = {f"c{i}": USED for i in range(MAX_CLIENTS + 7)}
    assert "7 more clients" in series_page(report([succeeded(0, clients=clients)]))


@pytest.mark.parametrize(
    "values",
    [
        [0.0],
        [2.0, 2.0],
        [-sys.float_info.max, sys.float_info.max],
        [0.0, 5e-324],
        [1.0, 1.0 + 2e-16],
        [0.31, -4.0],
    ],
)
def test_chart_keeps_points_in_plot_area(values):
    chart = charts.chart("m", range(len(values)), dict(enumerate(values)), str)
    positions = [point.y for point in chart.points] + [y for y, _ in chart.y_ticks]
    assert chart.y_ticks
    assert all(charts.TOP <= y <= charts.BOTTOM for y in positions)


def test_curve_falls_and_breaks_at_missing_round():
    chart = charts.chart("loss", range(1, 5), {1: 3.0, 2: 2.0, 4: 1.0}, str)
    assert [point.y for point in chart.points] == [charts.TOP, 91, charts.BOTTOM]
    assert re.findall("[ML]", chart.line) == ["M", "L", "M"]


def test_site_keeps_its_color_when_it_lags_and_when_others_come_and_go():
    loss = SiteMetric(4, "west", {"north": 1, "south": 1, "west": 10}, "Min")
    recall = SiteMetric(1, "west", {"east": 1, "west": 1}, "Max")
    models = (
        EvaluationSummary(1, "key", 1.0, {"loss": loss}),
        EvaluationSummary(2, "key", 1.0, {"recall": recall}),
    )
    page = series_page(replace(report([succeeded(1), succeeded(2)]), evaluations=models))
    colors = set(re.findall(r'class="site (\w+)[^"]*"><title>(\w+)', page))
    assert colors == {("c0", "north"), ("c1", "south"), ("c2", "west"), ("c3", "east")}
    assert all(f".{charts.color(index)} {{" in page for index in range(charts.COLORS))


def test_page_is_named_after_its_trial():
    page = series_page(replace(report([succeeded(1)]), trial="sweep/<b>"))
    assert "<h1>sweep/&lt;b&gt;</h1>" in page
    assert "<b>" not in page


def test_line_stops_at_missing_values_and_a_lone_value_is_a_dot():
    chart = charts.chart("m", range(1, 8), dict.fromkeys([1, 2, 4, 6, 7], 1.0), str)
    lone = chart.points[2]
    assert [run.count("L") for run in chart.line.split("M")[1:]] == [1, 0, 1]
    assert chart.dots == f"M{lone.x} {lone.y}h0"

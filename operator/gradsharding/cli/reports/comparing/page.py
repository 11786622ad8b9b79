"""Render a comparison as a self-contained HTML page without scripts."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from gradsharding.cli.reports import charts
from gradsharding.cli.reports.comparing import tables
from gradsharding.cli.reports.comparing.runs import Metric, Run, metrics_of
from gradsharding.cli.reports.comparing.seeds import Group, group_by_seed
from gradsharding.cli.reports.report_page import TEMPLATES
from gradsharding.cli.reports.series_page import MAX_CHARTS, Curve
from gradsharding.cli.reports.series_table import WHICH_MODEL


class Figure(NamedTuple):
    """The curves of one metric on shared axes. ``missing`` names the runs without it.

    ``ranges`` has the color and the SVG path of the band around each mean of several seeds.
    """

    metric: Metric
    curves: list[Curve]
    ranges: list[tuple[str, str]]
    view: str
    missing: list[str]


def comparison_page(runs: Sequence[Run]) -> str:
    """Draw the runs' curves together, and list the settings that differ."""
    metrics = metrics_of(runs)
    groups = group_by_seed(runs)
    figures = [_figure(groups, metric) for metric in metrics[:MAX_CHARTS]]
    return TEMPLATES.get_template("comparison_page.html.j2").render(
        count=len(runs),
        written=datetime.now(UTC).strftime("%Y-%m-%d %H:%M:%S UTC"),
        results=tables.result_table(runs),
        seeds=tables.seed_table(runs),
        curve_of={run.name: index for index, group in enumerate(groups) for run in group.runs},
        notes=list(tables.note_rows(runs)),
        evaluated=[figure for figure in figures if figure.metric.is_evaluated],
        reported=[figure for figure in figures if not figure.metric.is_evaluated],
        more_metrics=len(metrics[MAX_CHARTS:]),
        which_model=WHICH_MODEL,
        settings=tables.settings_table(runs, tables.PAGE_VALUE),
        not_compared=tables.NOT_COMPARED,
        plot=charts,
        set_aside=[],  # A shaded round would seem discarded in every run.
    )


def _figure(groups: Sequence[Group], metric: Metric) -> Figure:
    spreads = [group.curve(metric) for group in groups]
    numbers = [number for curve in spreads for number in curve]
    lowest = min(spread.low for curve in spreads for spread in curve.values())
    highest = max(spread.high for curve in spreads for spread in curve.values())
    rounds = range(min(numbers), max(numbers) + 1)

    def chart(values: dict[int, float], details: dict[int, str] | None = None) -> charts.Chart:
        extent = lowest, highest
        return charts.chart(metric.title, rounds, values, "{:.5g}".format, details, extent=extent)

    drawn = {}
    ranges = []
    for index, curve in enumerate(spreads):
        if not curve:
            continue
        details = None
        if groups[index].is_repeated:
            lows = chart({number: spread.low for number, spread in curve.items()})
            highs = chart({number: spread.high for number, spread in curve.items()})
            ranges.append((charts.color(index), charts.area_between(lows, highs)))
            details = {number: f" ({spread.describe_range()})" for number, spread in curve.items()}
        drawn[index] = chart({number: spread.mean for number, spread in curve.items()}, details)
    # Numbered, because long paths may be equal once they are shortened.
    named = [(f"{index + 1} {groups[index].name}", means) for index, means in drawn.items()]
    labels = charts.labels(named)
    curves = [
        Curve(groups[index].name, means, label, charts.color(index))
        for (index, means), label in zip(drawn.items(), labels, strict=True)
    ]
    missing = [group.name for index, group in enumerate(groups) if index not in drawn]
    return Figure(metric, curves, ranges, charts.labelled_view(labels), missing)

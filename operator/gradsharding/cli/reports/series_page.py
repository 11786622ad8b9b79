"""Render the history of a series as a self-contained HTML page without scripts."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from datetime import UTC, datetime
from itertools import chain
from math import inf
from statistics import median_low
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._shared.text import (
    format_bytes,
    format_ranges,
    format_score,
    format_seconds,
    natural_order,
    runs_of,
)
from gradsharding.api.series import MAX
from gradsharding.cli.reports import ancestry, charts, evaluations
from gradsharding.cli.reports.long_history import PAGE_ROUNDS, first_rows, newest_rows
from gradsharding.cli.reports.members import (
    MARKED,
    member_table,
    member_warnings,
    outlier_rows,
    training_names,
)
from gradsharding.cli.reports.models_by_sites import ModelsBySites
from gradsharding.cli.reports.report_page import TEMPLATES
from gradsharding.cli.reports.series_table import (
    WHICH_MEMBERS,
    WHICH_MODEL,
    asked_members,
    coverage_note,
    describe_state,
    display_status,
    metric_names,
    overview,
    round_table,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from gradsharding._tools.reports.evaluations import SiteMetric
    from gradsharding._tools.reports.report import RoundSummary, SeriesReport

MAX_CHARTS = 32
MAX_CLIENTS = 1000
MAX_REASON_ROWS = 500
MAX_REASONS_PER_CLIENT = 20
MAX_SITES = 20
"""Only the worst sites get a curve and a bar. The table lists all."""
MAX_HEIGHT = 5
"""A chart of training ends at this multiple of a usual value, or a diverged site would flatten it."""
GRID_WIDTH = 720
MIN_CELL = 2
MAX_CELL = 26
"""Pixel widths of the grid and its cells. A grid with more rounds than fit scrolls."""

STATUSES = {
    "Used": "used",
    "Stale": "used late",
    "Deferred": "deferred to a later round",
    "Rejected": "rejected",
    "Excluded": "excluded after planning",
    "Unchosen": "not chosen by the method",
    "Late": "late",
    "Absent": "absent",
    "SatOut": "skipped by site",
    "Unused": "round failed",
    "Surplus": "surplus",
    "Waiting": "waiting",
}
"""The legend, in the order in which reasons are listed."""


class Cells(NamedTuple):
    """The rounds in which a client had the same outcome, as text and as an SVG path."""

    client: str
    status: str
    reason: str
    size: int
    rounds: str
    path: str


class Curve(NamedTuple):
    """One site's or run's values of a metric. ``classes`` are those of the template."""

    name: str
    chart: charts.Chart
    label: charts.Label
    classes: str


class Scores(NamedTuple):
    """A metric: its mean by model or round, a curve per site, and the latest value of each site.

    ``bars`` has (name, text, width in percent, is lagging), and ``view`` is the chart's view box.
    """

    mean: charts.Chart
    mean_label: charts.Label
    sites: list[Curve]
    view: str
    bars: Sequence[tuple[str, str, float, bool]] = ()
    caption: str = ""
    best: int | None = None


def series_page(report: SeriesReport, reloads: bool = False) -> str:
    """Render a report. With ``reloads``, a browser loads the page again at intervals."""
    if report.only_scores:
        return ModelsBySites({report.name: report}).page(reloads)
    rounds = range(report.first_round, report.first_round + len(report.rounds))
    # A ruined model's values would flatten every curve, so only the tables have them.
    plotted = _without_discarded(report)
    by_site = training_names(report)
    names = [name for name in metric_names(plotted) if not _is_drawn(plotted, name, by_site)]
    evaluated = evaluations.evaluation_names(plotted)
    set_aside = [one.round for one in report.rounds if one.discarded or one.state == "Abandoned"]
    lineage = ancestry.round_rows(report, ancestry.PAGE, PAGE_ROUNDS)
    shares = ancestry.share_tables(report, ancestry.PAGE)
    members = set(asked_members(report))
    # Members come first, so that other uploads cannot push one out of the grid.
    clients = sorted(
        members.union(*(summary.clients for summary in report.rounds)),
        key=lambda name: (name not in members, natural_order(name)),
    )
    grid = {name: list(_cells(report, name)) for name in clients[:MAX_CLIENTS]}
    reasons = sorted(
        (
            group
            for row in grid.values()
            for group in row
            if group.status not in ("Used", "Stale", "Deferred", "Waiting")
        ),
        key=lambda group: list(STATUSES).index(group.status),
    )
    cell = min(max(GRID_WIDTH / len(rounds), MIN_CELL), MAX_CELL)
    seen = {group.status for row in grid.values() for group in row}
    colors = _site_colors(report)
    return TEMPLATES.get_template("series_page.html.j2").render(
        report=report,
        reloads=reloads,
        state=describe_state(report),
        colors=colors,
        evaluator=evaluations.only_evaluator(report),
        scores=[_scores(plotted, name, colors) for name in evaluated[:MAX_CHARTS]],
        more_scores=len(evaluated[MAX_CHARTS:]),
        training=[_training(plotted, name, colors) for name in by_site],
        has_metrics=any(summary.metrics for summary in plotted.rounds),
        marked=MARKED,
        models=newest_rows(evaluations.model_table(report), PAGE_ROUNDS),
        lagging=evaluations.LAGGING,
        written=datetime.now(UTC).strftime("%Y-%m-%d %H:%M:%S UTC"),
        overview=[*overview(report), *member_warnings(report), *outlier_rows(report)][1:],
        which_model=WHICH_MODEL,
        curves=[_curve(plotted, rounds, name) for name in names[:MAX_CHARTS]],
        more_metrics=len(names[MAX_CHARTS:]),
        bars=list(_bars(report, rounds)),
        plot=charts,
        legend={status: label for status, label in STATUSES.items() if status in seen},
        grid=grid,
        cell=cell,
        grid_ticks=charts.round_ticks(rounds, max(1, int(cell * len(rounds) / MAX_CELL / 1.5))),
        more_clients=len(clients[MAX_CLIENTS:]),
        reasons=reasons[:MAX_REASON_ROWS],
        more_reasons=len(reasons[MAX_REASON_ROWS:]),
        table=newest_rows(round_table(report), PAGE_ROUNDS),
        members=member_table(report),
        which_members=WHICH_MEMBERS,
        set_aside=runs_of(set_aside),
        lineage=lineage[-PAGE_ROUNDS:],
        more_lineage=len(lineage[:-PAGE_ROUNDS]),
        shares=shares,
        omitted_shares=ancestry.omitted_note(report, len(shares)),
        totals=first_rows(ancestry.client_table(report), ancestry.PAGE.rows),
        ancestry_notes=list(ancestry.notes(report)),
        coverage={name: _covered_members(plotted, name) for name in names[:MAX_CHARTS]},
    )


def _without_discarded(report: SeriesReport) -> SeriesReport:
    return replace(
        report,
        rounds=tuple(summary for summary in report.rounds if not summary.discarded),
        evaluations=tuple(model for model in report.evaluations if not model.discarded),
    )


def _is_drawn(report: SeriesReport, name: str, by_site: Collection[str]) -> bool:
    """Check whether the chart of the sites' values already shows every mean of a metric."""
    reporting = (summary for summary in report.rounds if name in summary.metrics)
    return name in by_site and all(name in summary.sites for summary in reporting)


def _site_colors(report: SeriesReport) -> dict[str, str]:
    """Color the sites in the order in which they joined, so that a new one recolors no other."""
    colors: dict[str, str] = {}
    for model in report.evaluations:
        scored = (metric.sites for metric in model.metrics.values())
        for site in sorted(set(model.members).union(*scored)):
            colors.setdefault(site, charts.color(len(colors)))
    for summary in report.rounds:
        for site in (*summary.members, *summary.late_updates):
            colors.setdefault(site, charts.color(len(colors)))
    return colors


def _scores(report: SeriesReport, name: str, colors: Mapping[str, str]) -> Scores:
    models = [evaluation for evaluation in report.evaluations if name in evaluation.metrics]
    metrics = {evaluation.round: evaluation.metrics[name] for evaluation in models}
    last = evaluations.latest(models)
    assert last is not None
    metric = metrics[last.round]
    lagging = evaluations.lagging(metric)
    order = evaluations.worst_first(metric)[:MAX_SITES]
    texts = evaluations.site_values(last, name)
    full = max(map(abs, metric.sites.values())) or 1
    best = report.best if name == report.best_metric else None
    details = {
        number: f", the mean of {len(scored.sites)} sites"
        for number, scored in metrics.items()
        if len(scored.sites) > 1
    }
    subject = evaluations.model_name(report, last)
    if examples := evaluations.total_examples(last, name):
        subject += f", on {examples:,} examples"
    bars = [
        (site, texts[site], 0.0 if value == "nan" else 100.0, True)
        for site, value in last.not_finite.get(name, {}).items()
    ]
    bars += [
        (site, texts[site], round(abs(metric.sites[site]) / full * 100, 1), site in lagging)
        for site in order
    ]
    return _by_site(name, metrics, order, lagging, colors, details)._replace(
        bars=bars[:MAX_SITES],
        caption=f"{subject}: {evaluations.describe(last, name)}",
        best=best.round - 1 if best is not None and best.evaluated else None,  # the model's number
    )


def _training(report: SeriesReport, name: str, colors: Mapping[str, str]) -> Scores:
    rounds = [summary for summary in report.rounds if name in summary.sites]
    metrics = {summary.round: summary.sites[name] for summary in rounds}
    outliers = [outlier.member for outlier in report.outliers if outlier.metric == name]
    recent = chain.from_iterable(map(evaluations.worst_first, reversed(metrics.values())))
    order = list(dict.fromkeys([*outliers, *recent]))[: charts.COLORS]
    medians = [median_low(metric.sites.values()) for metric in metrics.values()]
    ceiling = MAX_HEIGHT * max(medians[0], median_low(medians))
    if ceiling <= 0 or rounds[0].sites[name].mode == MAX:  # a high score is no divergence
        ceiling = inf
    details = {summary.round: _details(summary, name) for summary in rounds}
    scores = _by_site(name, metrics, order, outliers, colors, details, ceiling)
    best = report.best if name == report.best_metric else None
    return scores._replace(
        caption=f"{_covered_members(report, name)} {scores.caption}".strip(),
        best=best.round if best is not None and not best.evaluated else None,
    )


def _by_site(
    name: str,
    metrics: Mapping[int, SiteMetric],
    order: Sequence[str],
    lagging: Collection[str],
    colors: Mapping[str, str],
    details: Mapping[int, str],
    ceiling: float = inf,
) -> Scores:
    """Lay out the mean of a metric, and a curve for each site in ``order``, the worst first.

    ``details`` extends the tooltips of the mean.
    """
    rounds = range(min(metrics), max(metrics) + 1)
    values = [value for metric in metrics.values() for value in metric.sites.values()]
    highest = max(values)
    extent = min(values), min(highest, ceiling)

    def chart(points: dict[int, float], notes: Mapping[int, str] | None = None) -> charts.Chart:
        return charts.chart(name, rounds, points, format_score, notes, extent=extent)

    curves = {
        site: chart(
            {
                number: site_metric.sites[site]
                for number, site_metric in metrics.items()
                if site in site_metric.sites
            }
        )
        for site in reversed(order)  # the worst is drawn last, on top
    }
    mean = chart({number: site_metric.mean for number, site_metric in metrics.items()}, details)
    placed = charts.labels([("(mean)", mean), *curves.items()])
    return Scores(
        mean,
        placed[0],
        [
            Curve(site, curve, label, colors[site] + (" lagging" if site in lagging else ""))
            for (site, curve), label in zip(curves.items(), placed[1:], strict=True)
        ],
        charts.labelled_view(placed),
        caption=f"(cut off; the largest is {format_score(highest)})" if highest > ceiling else "",
    )


def _curve(report: SeriesReport, rounds: range, name: str) -> charts.Chart:
    reporting = [summary for summary in report.rounds if name in summary.metrics]
    return charts.chart(
        name,
        rounds,
        {summary.round: summary.metrics[name] for summary in reporting},
        format_score,
        {summary.round: _details(summary, name) for summary in reporting},
    )


def _covered_members(report: SeriesReport, name: str) -> str:
    """Describe the round in which a metric covers the smallest share of the members."""
    known = [covered for summary in report.rounds if (covered := summary.member_coverage.get(name))]
    if not known:
        return ""
    least = min(known, key=lambda coverage: coverage.count / coverage.members)
    return f"covers {least}" if len(set(known)) == 1 else f"covers as few as {least}"


def _details(summary: RoundSummary, name: str) -> str:
    notes = (
        summary.member_coverage.get(name),
        coverage_note(summary, name),
        summary.started_from and f"describes {summary.started_from}",
    )
    return "".join(f", {note}" for note in notes if note)


def _bars(report: SeriesReport, rounds: range) -> Iterator[charts.Chart]:
    for title, name, label in (
        ("Time since the previous round", "seconds", format_seconds),
        ("Aggregation time", "aggregation_seconds", format_seconds),
        ("Bytes read by reducers", "bytes_read", format_bytes),
        ("Bytes written by reducers", "bytes_written", format_bytes),
    ):
        values = {
            summary.round: value for summary in report.rounds if (value := getattr(summary, name))
        }
        if values:
            yield charts.chart(title, rounds, values, label, from_zero=True)
    sizes = {
        summary.round: summary.bytes_per_client
        for summary in report.rounds
        if summary.bytes_per_client
    }
    for title, name in (("Upload per client", "upload"), ("Download per client", "download")):
        if values := {number: getattr(traffic, name) for number, traffic in sizes.items()}:
            yield charts.chart(title, rounds, values, format_bytes, from_zero=True)


def _cells(report: SeriesReport, client: str) -> Iterator[Cells]:
    """Group a client's rounds by outcome, so that a large grid needs few elements."""
    groups: dict[tuple[str, str], list[int]] = defaultdict(list)
    for summary in report.rounds:
        if (outcome := summary.clients.get(client)) is None:
            continue
        late = summary.late_updates.get(client)
        group = (
            display_status(summary, client),
            f"staleness {late.staleness}" if late else outcome.reason,
        )
        if group[1] and group not in groups and len(groups) >= MAX_REASONS_PER_CLIENT:
            group = (group[0], "other reasons, which --json lists")
        groups[group].append(summary.round)
    for (status, reason), numbers in groups.items():
        path = "".join(
            f"M{first - report.first_round} 1h{last - first + 1}"
            for first, last in runs_of(numbers)
        )
        yield Cells(client, status, reason, len(numbers), format_ranges(numbers), path)

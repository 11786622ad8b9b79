"""Lay out the sites' evaluations, for the terminal and the HTML report."""

from __future__ import annotations

from collections import Counter
from statistics import median_high, median_low
from typing import TYPE_CHECKING

from gradsharding.api.series import MIN
from gradsharding.cli.ui.summary import named
from gradsharding.sdk.inspection.evaluations import shortfall

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from gradsharding.sdk.inspection.evaluations import EvaluationSummary, SiteMetric
    from gradsharding.sdk.inspection.report import SeriesReport

MAX_COLUMNS = 4
LAGGING_SHARE = 0.1
"""A site is flagged if it is worse than the median site by this share of the largest value.

A share of the median would flag harmless differences between losses near zero.
"""
LAGGING = (
    f"The mark ! means worse than the median site by over {LAGGING_SHARE:.0%} of the largest value."
)


def evaluation_names(report: SeriesReport) -> list[str]:
    """List the evaluated metrics: the one in ``spec.best`` first, then the most frequent."""
    counts: Counter[str] = Counter()
    for evaluation in report.evaluations:
        for name, metric in evaluation.metrics.items():
            counts[name] += len(metric.sites)
    return sorted(counts, key=lambda name: (name != report.best_metric, -counts[name], name))


def only_evaluator(report: SeriesReport) -> str | None:
    """Name the evaluator if it alone has scored the models. There are then no sites to compare."""
    if not report.evaluators:
        return None
    scorers = {name for evaluation in report.evaluations for name in evaluation.members}
    if len(scorers) == 1 and scorers.issubset(report.evaluators):
        return scorers.pop()
    return None


def latest(models: Sequence[EvaluationSummary]) -> EvaluationSummary | None:
    """Return the newest results, preferring frozen ones, to which slow sites can no longer add."""
    scored = [model for model in models if model.metrics and not model.discarded]
    return max(
        scored,
        key=lambda evaluation: (evaluation.frozen_at is not None, evaluation.round),
        default=None,
    )


def model_name(report: SeriesReport, evaluation: EvaluationSummary) -> str:
    """Name an evaluated model, such as ``the model of round 3``."""
    name = (
        "the initial model"
        if evaluation.round < report.first_round
        else f"the model of round {evaluation.round}"
    )
    return name if evaluation.frozen_at is not None else f"{name} so far"


def lagging(metric: SiteMetric) -> set[str]:
    """Return the sites that are far worse than the median one. They would distort the mean."""
    if metric.mode is None:
        return set()
    median = (median_low if metric.mode == MIN else median_high)(metric.sites.values())
    limit = LAGGING_SHARE * max(map(abs, metric.sites.values())) / 2  # halved, like the shortfall
    return {site for site, x in metric.sites.items() if shortfall(x, median, metric.mode) > limit}


def worst_first(metric: SiteMetric) -> list[str]:
    """Order the sites of a metric."""
    return sorted(
        metric.sites, key=lambda site: -shortfall(metric.sites[site], metric.mean, metric.mode)
    )


def describe(metric: SiteMetric) -> str:
    """Format the mean and the worst site, such as ``mean 0.79, worst 0.1 (north)``."""
    if len(metric.sites) == 1:
        return f"{metric.mean:.5g} ({metric.worst})"
    word = "furthest" if metric.mode is None else "worst"
    return f"mean {metric.mean:.5g}, {word} {metric.sites[metric.worst]:.5g} ({metric.worst})"


def evaluation_rows(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Yield the (name, value) rows that summarize the latest evaluation."""
    if (evaluation := latest(report.evaluations)) is None:
        return
    scored = len(evaluation.members) - len(evaluation.missing) - len(evaluation.invalid)
    subject = model_name(report, evaluation)
    if not only_evaluator(report):
        subject += f", at {scored} of {len(evaluation.members)} sites"
    yield "evaluation", subject
    for name in evaluation_names(report):
        if metric := evaluation.metrics.get(name):
            yield "", f"{name}: {describe(metric)}"
    if evaluation.missing:
        yield "", f"no evaluation from {named(evaluation.missing)}"


def site_values(evaluation: EvaluationSummary, name: str) -> dict[str, str]:
    """Format each site's value of a metric, and mark the lagging ones."""
    if (metric := evaluation.metrics.get(name)) is None:
        return {}
    marked = lagging(metric)
    return {site: f"{x:.5g}{' !' if site in marked else ''}" for site, x in metric.sites.items()}


def model_table(report: SeriesReport) -> list[list[str]]:
    """Return a header and a row per evaluated model, or nothing without evaluations."""
    names = evaluation_names(report)[:MAX_COLUMNS]
    compares_sites = not only_evaluator(report)
    rows = []
    for evaluation in report.evaluations:
        row = ["initial" if evaluation.round < report.first_round else str(evaluation.round)]
        for metric in map(evaluation.metrics.get, names):
            row.append(f"{metric.mean:.5g}" if metric else "-")
            if compares_sites:
                row.append(f"{metric.sites[metric.worst]:.5g} ({metric.worst})" if metric else "-")
        notes = []
        if report.best is not None and report.best.model == evaluation.model:
            notes.append("best")
        if evaluation.discarded:
            notes.append("discarded")
        elif evaluation.frozen_at is None:
            notes.append("open")
        if evaluation.missing:
            notes.append(f"{len(evaluation.missing)} missing")
        if evaluation.invalid:
            notes.append(f"{len(evaluation.invalid)} invalid")
        rows.append([*row, ", ".join(notes)])
    header = names
    if compares_sites:
        header = [title for name in names for title in (f"mean {name}", "worst site")]
    return [["model", *header, "notes"], *rows] if rows else []

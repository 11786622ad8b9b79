"""Lay out the sites' evaluations, for the terminal and the HTML report."""

from __future__ import annotations

from collections import Counter
from statistics import median_high, median_low
from typing import TYPE_CHECKING

from gradsharding._shared.text import abbreviate, format_score, natural_order
from gradsharding._tools.reports.evaluations import shortfall
from gradsharding.api.series import MAX, MIN
from gradsharding.cli.ui.summary import named

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from gradsharding._tools.reports.evaluations import EvaluationSummary, SiteMetric
    from gradsharding._tools.reports.report import SeriesReport

MAX_COLUMNS = 4
MAX_LINES = 8
"""The metrics that get a line each. An evaluation may have hundreds."""
LAGGING_SHARE = 0.1
"""A site is flagged if it is worse than the median site by this share of the largest value.

A share of the median would flag harmless differences between losses near zero.
"""
LAGGING = (
    f"The mark ! means worse than the median site by over {LAGGING_SHARE:.0%} of the largest value."
)


def metric_order(name: str) -> tuple[bool, tuple[str, str]]:
    """Return a key that sorts ``loss`` before ``dice/2``, and that before ``dice/10``."""
    return "/" in name, natural_order(name)


def evaluation_names(report: SeriesReport) -> list[str]:
    """List the evaluated metrics: that of ``spec.best``, the most frequent, and last the lists."""
    counts: Counter[str] = Counter()
    for evaluation in report.evaluations:
        for name, metric in evaluation.metrics.items():
            counts[name] += len(metric.sites) + len(evaluation.not_finite.get(name, ()))

    def order(name: str) -> tuple[object, ...]:
        return name != report.best_metric, "/" in name, -counts[name], natural_order(name)

    return sorted(counts, key=order)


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


def describe(evaluation: EvaluationSummary, name: str) -> str:
    """Format the mean and the worst site, such as ``mean 0.79, worst 0.1 (north)``."""
    metric = evaluation.metrics[name]
    worst = _worst_value(evaluation, name)
    mean = format_score(metric.mean)
    if name in evaluation.not_finite:
        return f"mean {mean} where it is finite, {_worst_word(metric)} {worst}"
    return worst if len(metric.sites) == 1 else f"mean {mean}, {_worst_word(metric)} {worst}"


def _worst_word(metric: SiteMetric) -> str:
    return "furthest" if metric.mode is None else "worst"


def _worst_value(evaluation: EvaluationSummary, name: str) -> str:
    metric = evaluation.metrics[name]
    perfect = {MIN: "-inf", MAX: "inf"}.get(metric.mode or "")
    for site, value in evaluation.not_finite.get(name, {}).items():
        if value != perfect:
            return f"{value} ({site})"
    return f"{format_score(metric.sites[metric.worst])} ({metric.worst})"


def total_examples(evaluation: EvaluationSummary, name: str | None = None) -> int | None:
    """Count the examples behind one metric or all, or return None if a site has not said."""
    metrics = evaluation.metrics.values() if name is None else [evaluation.metrics[name]]
    sites = {site for metric in metrics for site in metric.sites}
    if not sites or not sites.issubset(evaluation.examples):
        return None
    return sum(evaluation.examples[site] for site in sites)


def describe_scores(
    report: SeriesReport, evaluation: EvaluationSummary, joiner: str = ": "
) -> list[str]:
    """Describe the main metrics of a model, and name the sites whose scores no mean holds."""
    names = sorted(
        evaluation.metrics, key=lambda name: (name != report.best_metric, metric_order(name))
    )
    lines = [name + joiner + describe(evaluation, name) for name in names[:MAX_LINES]]
    if omitted := names[MAX_LINES:]:
        lines.append(f"{len(omitted)} more metrics, which report --json has")
    return lines + not_finite_notes(report, evaluation)


def not_finite_notes(report: SeriesReport, evaluation: EvaluationSummary) -> list[str]:
    """Return a note such as ``hd95 is inf at west``, if any score is not finite."""
    names = sorted(evaluation.not_finite, key=lambda name: name != report.best_metric)
    notes = [
        f"{name} is {value} at {site}"
        for name in names
        for site, value in evaluation.not_finite[name].items()
    ]
    return [abbreviate(notes, 3)] if notes else []


def evaluation_rows(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Yield the (name, value) rows that summarize the latest evaluation."""
    if (evaluation := latest(report.evaluations)) is None:
        return
    scored = len(evaluation.members) - len(evaluation.missing) - len(evaluation.invalid)
    subject = model_name(report, evaluation)
    if not only_evaluator(report):
        subject += f", at {scored} of {len(evaluation.members)} sites"
    if examples := total_examples(evaluation):
        subject += f", on {examples:,} examples"
    yield "evaluation", subject
    for line in describe_scores(report, evaluation):
        yield "", line
    if evaluation.missing:
        yield "", f"no evaluation from {named(evaluation.missing)}"


def site_values(evaluation: EvaluationSummary, name: str) -> dict[str, str]:
    """Format each site's value of a metric, and mark the lagging ones."""
    if (metric := evaluation.metrics.get(name)) is None:
        return {}
    marked = lagging(metric)
    cells = {
        site: format_score(x) + (" !" if site in marked else "") for site, x in metric.sites.items()
    }
    return cells | {site: f"{x} !" for site, x in evaluation.not_finite.get(name, {}).items()}


def site_columns(report: SeriesReport) -> dict[str, dict[str, str]]:
    """Format each site's main scores of the latest model, and its examples, by column."""
    model = latest(report.evaluations)
    if model is None or only_evaluator(report):
        return {}
    names = [name for name in evaluation_names(report) if name in model.metrics]
    columns = {f"test {name}": site_values(model, name) for name in names[:MAX_COLUMNS]}
    if model.examples:
        columns["test examples"] = {site: f"{count:,}" for site, count in model.examples.items()}
    return columns


def _partial_notes(evaluation: EvaluationSummary, names: list[str]) -> Iterator[str]:
    """Say which of these means cover fewer sites, and so fewer examples, than the whole row."""
    scored = {site for metric in evaluation.metrics.values() for site in metric.sites}
    for name in names:
        if name not in evaluation.metrics or name in evaluation.not_finite:
            continue
        count = len(evaluation.metrics[name].sites)
        if count < len(scored):
            examples = total_examples(evaluation, name)
            size = "" if examples is None else f" (n={examples:,})"
            yield f"{name} at {count} of {len(scored)} sites{size}"


def model_table(report: SeriesReport) -> list[list[str]]:
    """Return a header and a row per evaluated model, or nothing without evaluations."""
    names = evaluation_names(report)[:MAX_COLUMNS]
    compares_sites = not only_evaluator(report)
    has_examples = any(evaluation.examples for evaluation in report.evaluations)
    rows = []
    for evaluation in report.evaluations:
        row = ["initial" if evaluation.round < report.first_round else str(evaluation.round)]
        for name in names:
            metric = evaluation.metrics.get(name)
            row.append(format_score(metric.mean) if metric else "-")
            if compares_sites:
                row.append(_worst_value(evaluation, name) if metric else "-")
        if has_examples:
            row.append(f"{count:,}" if (count := total_examples(evaluation)) else "-")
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
        notes += _partial_notes(evaluation, names)
        notes += not_finite_notes(report, evaluation)
        rows.append([*row, ", ".join(notes)])
    header = []
    for name in names:
        first = next(model.metrics[name] for model in report.evaluations if name in model.metrics)
        header += [f"mean {name}", f"{_worst_word(first)} site"] if compares_sites else [name]
    if has_examples:
        header.append("examples")
    return [["model", *header, "notes"], *rows] if rows else []

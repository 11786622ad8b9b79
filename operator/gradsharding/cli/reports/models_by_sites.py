"""Lay out the scores of several models at each site, for the terminal, the JSON and a page."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from gradsharding._shared.text import abbreviate, format_score, natural_order
from gradsharding._tools.reports.evaluations import EvaluationSummary
from gradsharding.cli.reports import evaluations
from gradsharding.cli.reports.report_page import TEMPLATES

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from gradsharding._tools.reports.report import SeriesReport

MEAN = "(mean)"
_LEGEND = "n is the number of examples behind a score, which weights it in the mean."
_UNSCORED = EvaluationSummary(0, "", None)


class ModelsBySites:
    """The last scored model of each series, by the name that its column gets."""

    def __init__(self, reports: Mapping[str, SeriesReport]) -> None:
        self._reports = reports
        self._models = {name: _last_scored(report) for name, report in reports.items()}
        models = self._models.values()
        self._sites = sorted(
            {site for model in models for site in model.members}, key=natural_order
        )
        ranking = {report.best_metric for report in reports.values()}
        names = {name for model in models for name in (*model.metrics, *model.not_finite)}
        self._metrics = sorted(
            names, key=lambda name: (name not in ranking, *evaluations.metric_order(name))
        )

    def table(self, max_metrics: int | None = None) -> list[list[str]]:
        """Return a header, and for each metric a row per site and one of means."""
        rows = []
        for metric in self._metrics[:max_metrics]:
            for site in self._sites:
                rows.append(
                    [metric, site, *(_cell(x, metric, site) for x in self._models.values())]
                )
            rows.append([metric, MEAN, *(self._mean(x, metric) for x in self._models.values())])
        return [["metric", "site", *self._models], *rows] if rows else []

    def _mean(self, model: EvaluationSummary, metric: str) -> str:
        """Format a mean, and say if it covers fewer sites than that of another model might."""
        if metric in model.not_finite:
            return "not finite"
        if metric not in model.metrics:
            return "-"
        scored = model.metrics[metric].sites
        text = _with_examples(model.metrics[metric].mean, evaluations.total_examples(model, metric))
        if len(scored) < len(self._sites):
            text += f" at {len(scored)} of {len(self._sites)} sites"
        return text

    def notes(self, max_metrics: int | None = None) -> Iterator[tuple[str, str]]:
        """Yield (subject, note) rows that identify each model, and explain the table's gaps."""
        for name, model in self._models.items():
            report = self._reports[name]
            if model is _UNSCORED:
                yield name, "no scores yet"
            else:
                state = "" if model.frozen_at is not None else ", whose scores are still arriving"
                yield name, f"{report.bucket}/{model.model}{state}"
            if model.missing:
                yield name, f"no evaluation from {abbreviate(model.missing, 5)}"
            for site, why in model.invalid.items():
                yield name, f"invalid evaluation from {site}: {why}"
            for warning in report.warnings:
                yield name, f"warning: {warning}"
        if max_metrics is not None and (omitted := self._metrics[max_metrics:]):
            yield "more metrics", f"{abbreviate(omitted, 3)}: --html and --json have all"
        if self._metrics:
            yield "examples", _LEGEND

    def document(self) -> dict[str, Any]:
        """Return the scores by series, site and metric. A value that is not finite is text."""
        return {
            name: {
                site: {"examples": model.examples.get(site), "scores": scores}
                for site in self._sites
                if (scores := _scores_at(model, site))
            }
            for name, model in self._models.items()
        }

    def page(self, reloads: bool = False) -> str:
        """Render a self-contained page. With ``reloads``, a browser loads it again at intervals."""
        return TEMPLATES.get_template("models_by_sites.html.j2").render(
            written=datetime.now(UTC).strftime("%Y-%m-%d %H:%M:%S UTC"),
            reloads=reloads,
            table=self.table(),
            mean=MEAN,
            notes=list(self.notes()),
        )


def _last_scored(report: SeriesReport) -> EvaluationSummary:
    if report.only_scores and report.evaluations:
        return report.evaluations[0]  # even without scores, it names the missing sites
    return evaluations.latest(report.evaluations) or _UNSCORED


def _scores_at(model: EvaluationSummary, site: str) -> dict[str, float | str]:
    finite = {name: one.sites[site] for name, one in model.metrics.items() if site in one.sites}
    others = {name: sites[site] for name, sites in model.not_finite.items() if site in sites}
    return {**finite, **others}


def _cell(model: EvaluationSummary, metric: str, site: str) -> str:
    finite = model.metrics[metric].sites if metric in model.metrics else {}
    value = finite.get(site, model.not_finite.get(metric, {}).get(site))
    return "-" if value is None else _with_examples(float(value), model.examples.get(site))


def _with_examples(value: float, examples: int | None) -> str:
    return format_score(value) + ("" if examples is None else f" (n={examples:,})")

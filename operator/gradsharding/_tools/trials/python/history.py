"""Flatten the report of a trial into rows."""

from gradsharding._shared.documents.site_values import NORM
from gradsharding._tools.reports.report import SeriesReport

Row = dict[str, int | float | str]


def history_rows(report: SeriesReport) -> list[Row]:
    """Return one row per round, after one for the initial model if that was scored."""
    rows: dict[int, Row] = {}
    for summary in report.rounds:
        state = "Discarded" if summary.discarded else summary.state
        row: Row = {"round": summary.round, "state": state, "sites": summary.used}
        for name, mean in summary.metrics.items():
            row[f"train_{name}"] = mean
        rows[summary.round] = row
    for evaluation in report.evaluations:
        number = evaluation.round
        row = rows.setdefault(number, {"round": number, "state": "Initial", "sites": 0})
        for name, metric in evaluation.metrics.items():
            row[f"test_{name}"] = metric.mean
    return [rows[number] for number in sorted(rows)]


def site_rows(report: SeriesReport) -> list[Row]:
    """Return one row per round and site, with the names of ``history_rows``."""
    training = [(one.round, "train", one.sites) for one in report.rounds if not one.discarded]
    scores = [(one.round, "test", one.metrics) for one in report.evaluations if not one.discarded]
    rows: dict[tuple[int, str], Row] = {}
    for number, kind, metrics in training + scores:
        for name, metric in metrics.items():
            column = "norm" if name == NORM else f"{kind}_{name}"
            for site, value in metric.sites.items():
                rows.setdefault((number, site), {"round": number, "site": site})[column] = value
    return [rows[key] for key in sorted(rows)]

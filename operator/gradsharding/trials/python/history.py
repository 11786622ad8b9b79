"""Flatten the report of a trial into rows."""

from gradsharding.sdk.inspection.report import SeriesReport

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

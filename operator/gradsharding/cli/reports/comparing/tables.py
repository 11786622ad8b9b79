"""Lay out a comparison as tables, for the terminal and the HTML page."""

import json
from collections.abc import Iterator, Sequence

from gradsharding._shared.text import abbreviate
from gradsharding._tools.reports.report import SeriesReport
from gradsharding.cli.reports.comparing.runs import Metric, Run, differing_settings, metrics_of
from gradsharding.cli.reports.comparing.seeds import Group, group_by_seed
from gradsharding.cli.reports.series_table import (
    MAX_METRIC_COLUMNS,
    describe_state,
    incomplete_rows,
    method_words,
    model_with_key,
    restart_rows,
    stop_rows,
    warning_rows,
)

NOT_COMPARED = "The initial models, and the sites' commands and data, are not compared."
TERMINAL_VALUE = 40
PAGE_VALUE = 2000
"""The characters of a setting's value that are shown."""
_NAMED_RUNS = 3


def result_table(runs: Sequence[Run]) -> list[list[str]]:
    """Return a header and a row per run, with the last value of each metric."""
    metrics = metrics_of(runs)[:MAX_METRIC_COLUMNS]
    has_best = any(run.report.best for run in runs)
    header = ["run", "method", "state", "rounds", *(f"last {metric.title}" for metric in metrics)]
    if has_best:
        header.append("best")
    table = [header]
    for run in runs:
        report = run.report
        planned = report.last_round - report.first_round + 1
        rounds = f"{len(_counted_rounds(report))}/{planned}"
        method, _ = method_words(report)
        row = [run.name, method or "-", describe_state(report), rounds]
        row += [_last_value(run, metric) for metric in metrics]
        if has_best:
            row.append(_best_value(report))
        table.append(row)
    return table


def seed_table(runs: Sequence[Run]) -> list[list[str]]:
    """Return a header and a row per experiment with several seeds, or nothing if there is none."""
    metrics = metrics_of(runs)[:MAX_METRIC_COLUMNS]
    rows = []
    for group in group_by_seed(runs):
        if group.is_repeated:
            names = abbreviate([run.name for run in group.runs], _NAMED_RUNS)
            rows.append([names, *(_last_spread(group, metric) for metric in metrics)])
    header = ["mean (range) of", *(f"last {metric.title}" for metric in metrics)]
    return [header, *rows] if rows and metrics else []


def settings_table(runs: Sequence[Run], limit: int) -> list[list[str]]:
    """Return a header and a row per setting that differs, or nothing if none does."""
    rows = [
        [name, *(_describe_setting(run, name, limit) for run in runs)]
        for name in differing_settings(runs)
    ]
    return [["setting", *(run.name for run in runs)], *rows] if rows else []


def note_rows(runs: Sequence[Run]) -> Iterator[tuple[str, str]]:
    """Yield (run, note) rows that say why a curve is short or has a gap, and any warnings."""
    for run in runs:
        for rows_of in (restart_rows, stop_rows, incomplete_rows, warning_rows):
            for subject, text in rows_of(run.report):
                yield run.name, f"{subject}: {text}"


def _counted_rounds(report: SeriesReport) -> list[int]:
    return [
        summary.round
        for summary in report.rounds
        if summary.state == "Succeeded" and not summary.discarded
    ]


def _last_value(run: Run, metric: Metric) -> str:
    """Format the end of a curve, and name its round unless that is the newest."""
    curve = run.curve(metric)
    if not curve:
        return "-"
    number = max(curve)
    value = f"{curve[number]:.5g}"
    newest = max(_counted_rounds(run.report), default=None)
    return value if number == newest else f"{value} ({_round_name(run.report, number)})"


def _last_spread(group: Group, metric: Metric) -> str:
    """Format the end of a group's curve, and name its round if any run went further."""
    curve = group.curve(metric)
    if not curve:
        return "-"
    number = max(curve)
    details = curve[number].describe_range()
    if any(later > number for run in group.runs for later in _counted_rounds(run.report)):
        details += f", {_round_name(group.runs[0].report, number)}"
    return f"{curve[number].mean:.5g} ({details})"


def _best_value(report: SeriesReport) -> str:
    if (best := report.best) is None:
        return "-"
    metric = Metric(str(report.best_metric), best.evaluated)
    return f"{metric.title} {best.value:.5g} ({model_with_key(report, best.model)})"


def _round_name(report: SeriesReport, number: int) -> str:
    return "initial model" if number < report.first_round else f"round {number}"


def _describe_setting(run: Run, name: str, limit: int) -> str:
    """Format a setting with its edits, such as ``0.1, 0.05 from round 3``."""
    parts = []
    for number, value in run.history(name):
        text = "-" if value is None else value
        # A trainer's strings keep their quotes, because it can tell "0.1" from 0.1.
        if not name.startswith("trainerSettings."):
            text = text.replace('"', "")
        if name == "members" and value is not None and len(text) > limit:
            text = abbreviate(json.loads(value), 1)
        elif len(text) > limit:
            text = f"{text[: limit // 2]}...{text[-limit // 2 :]}"
        parts.append(text if number is None else f"{text} from round {number}")
    return ", ".join(parts)

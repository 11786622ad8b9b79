"""Lay out the table with one row per member of a series, for the terminal and the HTML report."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from gradsharding._coordinator.rounds.participation import ABSENT, SITTING_OUT, status_words
from gradsharding._shared.documents.site_values import NORM, SECONDS
from gradsharding._shared.documents.status_notice import SiteState
from gradsharding._shared.text import abbreviate, format_rounds, format_score
from gradsharding._tools.reports.outliers import latest_rounds
from gradsharding.cli.reports import evaluations
from gradsharding.cli.reports.ancestry import total_cells
from gradsharding.cli.reports.series_table import (
    MAX_METRIC_COLUMNS,
    USED,
    asked_members,
    count_stale,
    display_status,
    metric_names,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from gradsharding._tools.reports.outliers import Outlier
    from gradsharding._tools.reports.report import RoundSummary, SeriesReport

Column = dict[str, str]
"""The cells of one column, by member."""

MARKED = (
    "The mark ! means far from the median site, or much worse than the site was before. "
    "Different data can cause that, as can a fault."
)
_MEASURED = {NORM: "norm", SECONDS: "seconds"}
_MAX_OUTLIERS = 5
_MAX_PERIODS = 3
_MAX_REASON = 100


def member_table(report: SeriesReport) -> list[list[str]]:
    """Return a header and a row per current or former member. Those that need attention are first."""
    attendance = _attendance(report)
    scores = evaluations.site_columns(report)
    notes: dict[str, list[str]] = defaultdict(list)
    for source in _NOTE_SOURCES:
        for name, note in source(report):
            notes[name].append(note)
    lagging = [name for cells in scores.values() for name in cells if cells[name].endswith(" !")]
    scorers = [name for cells in scores.values() for name in cells]
    names = dict.fromkeys([*notes, *lagging, *attendance, *scorers])
    if not names:
        return []
    names |= dict.fromkeys(report.ancestry.totals)  # earlier rounds may have had other clients
    columns: dict[str, Column] = {"rounds used": {}, "last used": {}}
    for name, rounds in attendance.items():
        used = [summary.round for summary in rounds if display_status(summary, name) in USED]
        columns["rounds used"][name] = f"{len(used)}/{len(rounds)}"
        columns["last used"][name] = str(used[-1]) if used else "never"
    columns["examples"], columns["share"] = total_cells(report)
    columns |= training_columns(report, names)
    columns |= scores
    rows = [
        [name, *(cells.get(name, "-") for cells in columns.values()), "; ".join(notes[name])]
        for name in names
    ]
    return [["member", *columns, "notes"], *rows]


def training_names(report: SeriesReport) -> list[str]:
    """List the main metrics and the runner's measurements, if any member has a value of them."""
    stored = {name for summary in report.rounds if not summary.discarded for name in summary.sites}
    metrics = [name for name in metric_names(report) if name in stored]
    return metrics[:MAX_METRIC_COLUMNS] + [name for name in _MEASURED if name in stored]


def training_columns(report: SeriesReport, members: Iterable[str]) -> dict[str, Column]:
    """Format the values of each member's latest round."""
    shown = training_names(report)
    latest = latest_rounds(report.rounds, members if shown else ())
    marked = {(outlier.member, outlier.metric) for outlier in report.outliers if outlier.is_current}
    columns: dict[str, Column] = {}
    for name in shown:
        cells = columns[_MEASURED.get(name, f"train {name}")] = {}
        for member, summary in latest.items():
            if name in summary.sites and member in summary.sites[name].sites:
                mark = " !" if (member, name) in marked else ""
                cells[member] = format_score(summary.sites[name].sites[member]) + mark
    return columns


def _describe(outliers: Iterable[Outlier]) -> dict[str, str]:
    """Say for each member when it stood out, such as ``worse since round 5 (accuracy, loss)``."""
    periods: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for outlier in outliers:
        period = f"in {format_rounds(range(outlier.first_round, outlier.last_round + 1))}"
        if outlier.is_current:
            period = f"since round {outlier.first_round}"
        verdict = "worse" if outlier.has_worsened else "differs"
        periods[outlier.member][f"{verdict} {period}"].append(
            _MEASURED.get(outlier.metric, outlier.metric)
        )
    return {
        member: abbreviate([f"{when} ({', '.join(own[when])})" for when in own], _MAX_PERIODS)
        for member, own in periods.items()
    }


def outlier_rows(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Yield a (name, value) row with the members that differ most in their latest rounds."""
    periods = _describe(outlier for outlier in report.outliers if outlier.is_current)
    if texts := [f"{name} {when}" for name, when in periods.items()]:
        yield "differing", abbreviate(texts, _MAX_OUTLIERS)


def member_warnings(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Yield a (name, value) row with the latest text of each warning that the notes refer to."""
    latest = {code: summary for summary, code, _ in _named_members(report)}
    for code, summary in latest.items():
        yield "warning", f"{code} in round {summary.round}: {summary.warnings[code]}"


def _attendance(report: SeriesReport) -> dict[str, list[RoundSummary]]:
    """Map each current or former member to the ended rounds that asked for its update."""
    rounds: dict[str, list[RoundSummary]] = {name: [] for name in asked_members(report)}
    for summary in report.rounds:
        if summary.state != "Open":
            for name in summary.members:
                rounds.setdefault(name, []).append(summary)
    return rounds


def _named_members(report: SeriesReport) -> Iterator[tuple[RoundSummary, str, str]]:
    """Yield a round, a warning's code, and each member that the warning concerns."""
    for summary in report.rounds:
        if summary.discarded:
            continue
        for code in summary.warnings:
            for name in summary.warned.get(code, ()):
                if name in summary.members:
                    yield summary, code, name


def _outlier_notes(report: SeriesReport) -> Iterator[tuple[str, str]]:
    yield from _describe(report.outliers).items()


def _warning_notes(report: SeriesReport) -> Iterator[tuple[str, str]]:
    rounds: dict[tuple[str, str], list[int]] = defaultdict(list)
    for summary, code, name in _named_members(report):
        rounds[name, code].append(summary.round)
    for (name, code), numbers in rounds.items():
        yield name, f"named in warning {code} in {format_rounds(numbers)}"


def _unused_notes(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Count each member's unused updates by status. Those that missed most rounds are first."""
    missed: dict[tuple[str, str], list[RoundSummary]] = defaultdict(list)
    for name, rounds in _attendance(report).items():
        for summary in rounds:
            if (status := display_status(summary, name)) not in USED:
                missed[name, status].append(summary)
    for (name, status), rounds in sorted(missed.items(), key=lambda item: -len(item[1])):
        yield name, f"{len(rounds)} {status_words(status)}{_latest_reason(name, status, rounds)}"


def _latest_reason(name: str, status: str, rounds: list[RoundSummary]) -> str:
    if status not in ("Rejected", "Excluded", "Absent", "SatOut"):  # the others explain themselves
        return ""
    for summary in reversed(rounds):
        outcome = summary.clients[name]
        if outcome.reason and outcome not in (ABSENT, SITTING_OUT):
            rest = "..." if len(outcome.reason) > _MAX_REASON else ""
            return f" (round {summary.round}: {outcome.reason[:_MAX_REASON]}{rest})"
    return ""


def _status_notes(report: SeriesReport) -> Iterator[tuple[str, str]]:
    """Say what members last reported in the rounds that miss them. Work in progress is no news."""
    rounds: dict[tuple[str, str], list[int]] = defaultdict(list)
    for summary in report.rounds:
        for name, notice in summary.status_notices.items():
            is_at_work = notice.state in (SiteState.STARTED, SiteState.UPLOADING)
            is_news = not is_at_work or summary.state != "Open"
            if is_news and summary.clients[name] == ABSENT:
                rounds[name, notice.state].append(summary.round)
    for (name, state), numbers in rounds.items():
        yield name, f"reported '{state}' in {format_rounds(numbers)}"


def _evaluation_notes(report: SeriesReport) -> Iterator[tuple[str, str]]:
    model = evaluations.latest(report.evaluations)
    if model is not None and not evaluations.only_evaluator(report):
        yield from ((name, f"invalid evaluation: {why}") for name, why in model.invalid.items())
        yield from ((name, "no evaluation") for name in model.missing)


def _membership_notes(report: SeriesReport) -> Iterator[tuple[str, str]]:
    current = set(report.members)
    for name, rounds in _attendance(report).items():
        late = [summary.late_updates[name] for summary in rounds if name in summary.late_updates]
        yield from ((name, note) for note in count_stale([one.staleness for one in late]))
        if name not in current:
            yield name, "removed"


_NOTE_SOURCES = (
    _warning_notes,
    _unused_notes,
    _status_notes,
    _outlier_notes,
    _evaluation_notes,
    _membership_notes,
)
"""Each yields (member, note) pairs. Their order is also that of the rows: facts come before
outliers, because uneven data can make a third of the members outliers."""

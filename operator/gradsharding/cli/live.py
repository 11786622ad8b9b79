"""Show a running series: as a live view in a terminal, and otherwise as one line per change."""

from __future__ import annotations

import sys
import time
from contextlib import contextmanager, nullcontext
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from rich.live import Live
from rich.text import Text

from gradsharding._coordinator.planning.inputs.metrics import format_metrics
from gradsharding._coordinator.rounds.participation import status_words
from gradsharding._shared.secure.phases import Phase
from gradsharding._shared.text import format_count
from gradsharding.api.pointer import SeriesState
from gradsharding.cli.reports import evaluations
from gradsharding.cli.reports.long_history import TERMINAL_MEMBERS, TERMINAL_ROUNDS
from gradsharding.cli.reports.members import outlier_rows, training_columns
from gradsharding.cli.reports.series_table import (
    aligned,
    best_rows,
    describe_state,
    display_status,
    phase_notes,
    restart_rows,
    sample_rows,
    stop_rows,
)
from gradsharding.cli.ui.summary import named
from gradsharding.cli.ui.terminal import console, printable, printing_above

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from rich.console import Console

    from gradsharding._tools.reports.report import RoundSummary, SeriesReport
    from gradsharding._tools.watching.watcher import Snapshot

_STATES = {"Waiting": "delivered", "Absent": "awaited"}
"""The words for the members of a round that has not ended."""
_AGGREGATING = "aggregating"
_TRAINING_COLUMNS = 2
"""Further ones appear only with a mark, so that the table fits the screen."""
_MESSAGE_LINES = 6
"""The lines that a tall view leaves free, so that a warning does not scroll away at once."""


@contextmanager
def showing_series(
    known: Snapshot | None = None, *, transient: bool = False, prints_warnings: bool = True
) -> Iterator[Callable[[Snapshot], None]]:
    """Yield a function that shows a snapshot on stdout. A ``transient`` view is erased at the end.

    The facts of ``known`` are not printed as lines, whose times would make them look new.
    A caller that relays the runner's warnings turns ``prints_warnings`` off, or the lines repeat them.
    """
    out = console(stderr=False)
    if not out.is_terminal or out.is_dumb_terminal:
        printed = {} if known is None else dict(facts(known))
        was_old: int | None = None
        followed_from = None if known is None else _next_to_end(known.report)

        def print_changes(snapshot: Snapshot) -> None:
            nonlocal printed, was_old, followed_from
            if followed_from is None:
                followed_from = _next_to_end(snapshot.report)
            # Old rounds are no news. Every later one is printed, however many end between polls.
            old = max(0, len(snapshot.report.rounds) - TERMINAL_ROUNDS)
            skipped = old if was_old is None else min(was_old, old)
            was_old = old
            lines = list(
                facts(
                    snapshot,
                    with_warnings=prints_warnings,
                    skipped=skipped,
                    followed_from=followed_from,
                )
            )
            for subject, text in lines:
                if printed.get(subject) != text:
                    printed[subject] = text
                    out.print(printable(f"{time.strftime('%X')} {subject}: {text}"), soft_wrap=True)
            if skipped < old:  # forget the rounds that have become old
                printed = dict(lines)

        yield print_changes
        return
    with _live_view(out, transient) as show:
        yield show


def _next_to_end(report: SeriesReport) -> int:
    return report.first_round + sum(summary.state != "Open" for summary in report.rounds)


@contextmanager
def _live_view(out: Console, transient: bool) -> Iterator[Callable[[Snapshot], None]]:
    shown: Snapshot | None = None
    is_final = False

    def render() -> Text:
        if shown is None:
            return Text("reading the store")
        text = view(shown, time.time())
        return text if is_final else _fitted(text, out)

    def show(snapshot: Snapshot) -> None:
        nonlocal shown
        if snapshot != shown:
            shown = snapshot
            # If Rich's thread changed the height during a message, the wrong lines would be erased.
            live.refresh()

    # Messages stay on stderr if that is redirected.
    shares_screen = out.file.isatty() and sys.stderr is not None and sys.stderr.isatty()
    messages = printing_above(out) if shares_screen else nullcontext()
    # The view is redrawn by a thread, so the time left keeps running during an outage.
    live = Live(
        console=out,
        get_renderable=render,
        refresh_per_second=2,
        transient=transient,
        redirect_stderr=shares_screen,
    )
    with messages, live:
        try:
            yield show
        finally:
            is_final = not transient


def _fitted(text: Text, out: Console) -> Text:
    """Wrap the view, and cut it so that the latest messages stay on the screen."""
    lines = list(text.wrap(out, out.width))
    room = max(out.height - _MESSAGE_LINES, _MESSAGE_LINES)
    if len(lines) > room:
        lines[room - 1 :] = [Text(f"... {len(lines) - room + 1} more lines")]
    return Text("\n").join(lines)


def facts(
    snapshot: Snapshot,
    *,
    with_warnings: bool = True,
    skipped: int = 0,
    followed_from: int | None = None,
) -> Iterator[tuple[str, str]]:
    """Yield what is known as (subject, text) pairs, in the order in which it happened.

    The first ``skipped`` rounds are left out. From round ``followed_from`` on, ended rounds list
    their deliveries too, because the last ones usually arrive between two polls.
    """
    report = snapshot.report
    pointer = snapshot.pointer
    scores = {evaluation.round: evaluation for evaluation in report.evaluations}
    summaries = report.rounds[skipped:] if skipped else (None, *report.rounds)
    for summary in summaries:
        number = report.first_round - 1 if summary is None else summary.round
        if summary is not None and summary.state == "Open":
            deadline = pointer.deadline if pointer and pointer.collects(number) else None
            if summary.secure is not None and summary.secure.phase != Phase.UPDATE:
                deadline = None  # the other phases have their own, which only the runner knows
            until = f" until {time.strftime('%X', time.localtime(deadline))}" if deadline else ""
            phase = _phase(snapshot)
            if phase == _AGGREGATING:
                yield from _member_facts(snapshot, summary)
                yield f"round {number}", phase
            else:
                yield f"round {number}", phase + until
                yield from _member_facts(snapshot, summary)
        elif summary is not None:
            if followed_from is not None and number >= followed_from:
                yield from _past_deliveries(summary)
            yield f"round {number}", _outcome(summary)
        if (model := scores.get(number)) is not None and model.frozen_at is not None:
            notes = evaluations.describe_scores(report, model, " ")
            notes += [f"none from {named(model.missing)}"] if model.missing else []
            notes += [f"invalid at {site}: {why}" for site, why in model.invalid.items()]
            subject = f"evaluation of {evaluations.model_name(report, model)}"
            yield subject, "; ".join(notes) or "no scores"
    restarts = list(restart_rows(report))
    yield from restarts
    yield from outlier_rows(report)
    # Going back may have left no best model, and the last line must not name a discarded one.
    if report.best is not None or restarts:
        yield from best_rows(report)
    if with_warnings:
        for index, warning in enumerate(report.warnings, 1):
            yield f"warning {index}", warning
    yield from _reason_rows(report)
    if report.state != "Unfinished":
        yield f"series {report.name}", _phase(snapshot)


def _member_facts(snapshot: Snapshot, summary: RoundSummary) -> Iterator[tuple[str, str]]:
    for name in summary.clients:
        if name in snapshot.rejections:
            yield f"round {summary.round}, {name}", f"rejected: {snapshot.rejections[name]}"
        elif (state := _state(summary, name)) != _STATES["Absent"]:
            yield f"round {summary.round}, {name}", state


def _past_deliveries(summary: RoundSummary) -> Iterator[tuple[str, str]]:
    for name, outcome in summary.clients.items():
        if outcome.status == "Rejected":
            yield f"round {summary.round}, {name}", f"rejected: {outcome.reason}"
        elif outcome.status == "SatOut":
            yield f"round {summary.round}, {name}", _state(summary, name)
        elif outcome.status not in ("Absent", "Late"):
            yield f"round {summary.round}, {name}", _STATES["Waiting"]


def view(snapshot: Snapshot, now: float) -> Text:
    """Render the live view. The members come last, because a short terminal cuts the end off."""
    report = snapshot.report
    pointer = snapshot.pointer
    current = report.latest
    position = "scoring" if report.only_scores else f"round {current.round} of {report.last_round}"
    title = f"{report.name}  {position}  {_phase(snapshot)}"
    if pointer is not None and pointer.collects(current.round) and current.state == "Open":
        arrived = sum(outcome.status == "Waiting" for outcome in current.clients.values())
        arrived -= len(snapshot.rejections)
        needed = max(pointer.min_count, current.secure.threshold if current.secure else 0)
        title += f"  {arrived} delivered, {needed} needed"
        if pointer.deadline is not None:
            left = timedelta(seconds=max(0, min(round(pointer.deadline - now), 10**9)))
            title += f"  {left} left" if pointer.deadline > now else "  deadline passed"
    ended = next((summary for summary in reversed(report.rounds) if summary.state != "Open"), None)
    rows = [*_reason_rows(report), *sample_rows(report)]
    if ended is not None:
        rows.append((f"round {ended.round}", _outcome(ended)))
    rows += [*restart_rows(report), *evaluations.evaluation_rows(report), *best_rows(report)]
    rows += outlier_rows(report)
    rows += [("rejected", f"{name}: {cause}") for name, cause in snapshot.rejections.items()]
    rows += [("warning", warning) for warning in report.warnings]
    text = Text.assemble((printable(title), "bold"), "\n")
    for line in aligned([list(row) for row in rows]):
        text.append("\n" + line)
    if table := _member_table(snapshot, current, ended):
        header, *lines = aligned(table)
        text.append("\n\n" if rows else "\n").append(header, "bold")
        for line, row in zip(lines, table[1:], strict=True):
            text.append("\n" + line, "red" if any(cell.endswith(" !") for cell in row) else None)
    return text


def _reason_rows(report: SeriesReport) -> list[tuple[str, str]]:
    """Explain an early finish or a pause. A failure is in its round's row already."""
    return [] if report.state == "Failed" else list(stop_rows(report))


def _member_table(
    snapshot: Snapshot, current: RoundSummary, ended: RoundSummary | None
) -> list[list[str]]:
    report = snapshot.report
    shown = [] if report.only_scores else [current]
    # With sampling, the previous round had other members.
    if ended is not None and ended is not current and report.sample is None:
        shown.append(ended)
    columns = {
        f"round {summary.round}": {client: _state(summary, client) for client in summary.clients}
        for summary in shown
    }
    if snapshot.rejections:
        columns[f"round {current.round}"] |= dict.fromkeys(snapshot.rejections, "rejected")
    names = [name for summary in shown for name in (*summary.members, *summary.clients)]
    model = evaluations.latest(report.evaluations)
    trained = training_columns(report, names if model is None else (*names, *model.members))
    for index, (title, cells) in enumerate(trained.items()):
        if index < _TRAINING_COLUMNS or any(cell.endswith(" !") for cell in cells.values()):
            columns[title] = cells
    if model is not None and not evaluations.only_evaluator(report):
        names += model.members
        columns |= evaluations.site_columns(report)
    rows = [
        [name, *(column.get(name, "-") for column in columns.values())]
        for name in dict.fromkeys(names)
    ]
    if not rows:
        return []
    if len(rows) > TERMINAL_MEMBERS:
        # The screen may cut the table off, so those who hold up the round come first.
        rows.sort(key=lambda row: not row[1].startswith(("rejected", _STATES["Absent"])))
    title = "member" if current.members or report.only_scores else "client"
    return [[title, *columns], *rows]


def _phase(snapshot: Snapshot) -> str:
    report = snapshot.report
    pointer = snapshot.pointer
    if report.pause is not None:
        return "paused"
    if pointer is not None and not pointer.has_ended and pointer.has_restarted_since(pointer.round):
        return "waiting for the runner"
    if report.state != "Unfinished":
        state = describe_state(report).lower()
        return state if snapshot.has_ended else f"{state}, waiting for evaluations"
    if pointer is None:
        return "open"
    if pointer.round != report.latest.round or pointer.has_ended:
        return "waiting for the runner"
    if pointer.state is not SeriesState.COLLECTING:
        return _AGGREGATING
    if snapshot.expired and pointer.deadline is None:
        return "waiting for new invitations"
    return ", ".join(("collecting", *phase_notes(report.latest)))


def _state(summary: RoundSummary, name: str) -> str:
    status = display_status(summary, name)
    if status == "Stale":
        return f"used, staleness {summary.late_updates[name].staleness}"
    secure = summary.secure
    has_masks = secure is not None and secure.phase not in (Phase.KEYS, Phase.SHARES)
    if secure is not None and has_masks and status == "Absent" and name not in secure.awaited:
        return "absent"
    state = (_STATES.get(status) if summary.state == "Open" else None) or status_words(status)
    if status == "Absent" and (notice := summary.status_notices.get(name)):
        state += f" ({notice.state} at {datetime.fromisoformat(notice.time).astimezone():%X})"
    return state


def _outcome(summary: RoundSummary) -> str:
    if summary.discarded:
        return "discarded"
    if summary.state != "Succeeded":
        return ": ".join(filter(None, (summary.state.lower(), summary.message)))
    used = (
        f"{summary.used} of {len(summary.members)} members"
        if summary.members
        else format_count(summary.used, "update")
    )
    late = (f"{name} with staleness {x.staleness}" for name, x in summary.late_updates.items())
    metrics = format_metrics(summary.metrics, summary.coverage, summary.member_coverage)
    outcome = ", ".join((f"succeeded with {used}", *late, *phase_notes(summary)))
    return "; ".join(filter(None, (outcome, metrics)))

"""Lay out the ancestry of a series' final model, for the terminal and the HTML report."""

from __future__ import annotations

import json
import textwrap
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._shared.text import format_count, format_rounds
from gradsharding._tools.reports.ancestry import BY_EXAMPLES, BY_ROSTER
from gradsharding._tools.reports.shares import has_shares
from gradsharding.cli.reports.long_history import PAGE_ROUNDS, newest_rows
from gradsharding.cli.reports.series_table import aligned
from gradsharding.cli.ui.terminal import printable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from gradsharding._tools.reports.ancestry import AncestryRound
    from gradsharding._tools.reports.report import SeriesReport
    from gradsharding._tools.reports.shares import MemberShare

SHORT_HASH = 12
REPEATED_SETTINGS = 40
"""Settings with more characters are written once, and the next rounds refer to them."""
WIDTH = 80
"""The terminal's notes are wrapped to this many columns."""


class Limits(NamedTuple):
    """The most that a view shows: ``rows`` of a table of members, and characters of ``settings``."""

    rows: int
    settings: int


TERMINAL = Limits(rows=100, settings=200)
PAGE = Limits(rows=10_000, settings=2_000)


class RoundRow(NamedTuple):
    """One round as text. ``mark`` is "discarded", "abandoned" or empty."""

    round: int
    mark: str
    parent: str = "-"
    sha256: str = "-"
    settings: str = "-"


def round_rows(report: SeriesReport, limits: Limits, shown: int | None = None) -> list[RoundRow]:
    """Describe the ancestors and the rounds that were set aside, oldest first.

    None of the last ``shown`` rows refers to the settings of a row before them.
    """
    discarded = {made.round for made in report.ancestry.discarded}
    rows = [RoundRow(one.round, "abandoned") for one in report.rounds if one.state == "Abandoned"]
    successful = _successful_rounds(report)
    numbers = sorted([row.round for row in rows] + [made.round for made in successful])
    hidden = set() if shown is None else set(numbers[:-shown])
    previous = None
    for made in successful:
        settings = _settings(made, limits.settings)
        is_long = len(settings) > REPEATED_SETTINGS
        if is_long and previous is not None and _has_same_settings(made, previous):
            settings = f"as in round {previous.round}"
        elif made.round not in hidden:
            previous = made
        mark = "discarded" if made.round in discarded else ""
        rows.append(RoundRow(made.round, mark, _parent(made), made.sha256, settings))
    return sorted(rows)


def share_tables(report: SeriesReport, limits: Limits) -> dict[int, list[list[str]]]:
    """Return a header and a row per member for the newest rounds that fit, oldest first."""
    tables: dict[int, list[list[str]]] = {}
    room = limits.rows
    for made in reversed(_successful_rounds(report)[-PAGE_ROUNDS:]):
        room -= len(made.members)
        if tables and room < 0:
            break
        rows = [_share_row(name, member) for name, member in made.members.items()]
        header = [_noun(report), "examples", "weight", "share", "notes"]
        tables[made.round] = [header, *_first_rows(rows, limits.rows)]
    return dict(reversed(tables.items()))


def total_cells(report: SeriesReport) -> tuple[dict[str, str], dict[str, str]]:
    """Format each member's total examples and its mean share."""
    totals = report.ancestry.totals
    examples = {name: _number(total.examples) for name, total in totals.items()}
    shares = {name: format_percent(total.share) for name, total in totals.items()}
    return examples, shares


def client_table(report: SeriesReport) -> list[list[str]]:
    """Return a header and a row per client, which replace those of a series' members."""
    count = len(report.ancestry.rounds)
    examples, shares = total_cells(report)
    rows = [
        [name, f"{total.rounds}/{count}", examples[name], shares[name]]
        for name, total in report.ancestry.totals.items()
    ]
    return [["client", "rounds", "total examples", "mean share"], *rows] if rows else []


def notes(report: SeriesReport) -> Iterator[str]:
    """Say what the totals mean, and why figures are missing."""
    ancestry = report.ancestry
    rounds = _successful_rounds(report)
    if ancestry.rounds:
        yield (
            f"Examples and shares cover the {format_count(len(ancestry.rounds), 'round')} that this "
            "model descends from. Examples are added up, so the same data counts again in each "
            "round. Shares are averaged, and a missed round counts as 0."
        )
    if ancestry.gap is not None:
        yield f"Earlier rounds are unknown, because {ancestry.gap}."
    elif ancestry.rounds and (initial := ancestry.rounds[0].started_from) is not None:
        yield f"The initial model is {report.bucket}/{initial}."
    for method in dict.fromkeys(made.method for made in rounds if not has_shares(made.members)):
        affected = [made for made in rounds if made.method == method]
        yield (
            f"No shares for {_numbers(affected)}: {method or 'the method'} does not compute a "
            "weighted mean."
        )
    for weighting in dict.fromkeys(made.weighting for made in rounds):
        if weighting != BY_EXAMPLES:
            affected = [made for made in rounds if made.weighting == weighting]
            yield f"No examples for {_numbers(affected)}: {_why_no_examples(weighting)}."
    if any(member.discount != 1 for made in rounds for member in made.members.values()):
        yield "A late update is discounted, so the shares of its round add up to less than 100%."


def omitted_note(report: SeriesReport, shown: int) -> str:
    """Say how many rounds are missing from the tables of shares, or return ""."""
    omitted = len(_successful_rounds(report)) - shown
    if not omitted:
        return ""
    return f"The shares of {format_count(omitted, 'earlier round')} are omitted; --json lists all."


def terminal_lines(report: SeriesReport, max_rounds: int | None = None) -> Iterator[str]:
    """Yield the escaped lines of the ancestry, or nothing if no round has succeeded."""
    if not _successful_rounds(report):
        return
    rows = round_rows(report, TERMINAL, max_rounds)
    labels = {row.round: f"{row.round} {row.mark}".strip() for row in rows}
    if ancestors := report.ancestry.rounds:
        yield printable(f"ancestry of {report.bucket}/{ancestors[-1].model}")
        yield printable(f"hash {ancestors[-1].sha256}")
    else:
        yield "ancestry: no round's model remains"
    yield ""
    table = [["round", "from", "model hash", "trainer settings"]]
    table += [
        [labels[row.round], row.parent, row.sha256[:SHORT_HASH], row.settings] for row in rows
    ]
    yield from aligned(newest_rows(table, max_rounds))
    yield ""
    for note in (*notes(report), "For the shares in one round, add --round N."):
        yield from textwrap.wrap(
            printable(note), WIDTH, break_long_words=False, break_on_hyphens=False
        )


def _successful_rounds(report: SeriesReport) -> list[AncestryRound]:
    ancestry = report.ancestry
    return sorted((*ancestry.rounds, *ancestry.discarded), key=lambda made: made.round)


def _parent(made: AncestryRound) -> str:
    if made.parent is not None:
        return str(made.parent)
    return "-" if made.started_from is None else "initial"


def _has_same_settings(made: AncestryRound, other: AncestryRound) -> bool:
    # As text, because 1, 1.0 and true are equal in Python.
    return json.dumps(made.trainer_settings) == json.dumps(other.trainer_settings)


def _settings(made: AncestryRound, limit: int) -> str:
    if made.trainer_settings is None:
        return "unknown"
    if not made.trainer_settings:
        return "none"
    text = printable(json.dumps(made.trainer_settings, ensure_ascii=False))
    return text if len(text) <= limit else f"{text[:limit]}... (--json has the rest)"


def _share_row(name: str, member: MemberShare) -> list[str]:
    remarks = []
    if member.capped:
        remarks.append("capped")
    if member.discount != 1:
        remarks.append(f"late, discount {member.discount:.3g}")
    figures = [_number(member.examples), _number(member.weight), format_percent(member.share)]
    return [printable(name), *figures, ", ".join(remarks)]


def _first_rows(rows: list[list[str]], limit: int) -> list[list[str]]:
    if len(rows) <= limit:
        return rows
    padding = [""] * (len(rows[0]) - 1)
    return [*rows[:limit], [f"({len(rows) - limit} more)", *padding]]


def _why_no_examples(weighting: str | None) -> str:
    if weighting is None:
        return "the weighting is not on record, so the weights may not be examples"
    if weighting == BY_ROSTER:
        return "a secure round takes its weights from the roster"
    return f"with {weighting} weighting, a round records only the weights"


def _numbers(rounds: Iterable[AncestryRound]) -> str:
    return format_rounds([made.round for made in rounds])


def _noun(report: SeriesReport) -> str:
    return "member" if report.members else "client"


def _number(value: int | None) -> str:
    return "-" if value is None else f"{value:,}"


def format_percent(share: float | None) -> str:
    """Format a share of a round's weight, or "-" if it has none."""
    if share is None:
        return "-"
    return "<0.1%" if 0 < share < 0.001 else f"{share:.1%}"

"""Keep the report of a series with thousands of rounds or members readable."""

from gradsharding.cli.ui.terminal import print_message

TERMINAL_ROUNDS = 100
PAGE_ROUNDS = 1000
"""The most rows of a table that has one for each round."""

TERMINAL_MEMBERS = 20
"""The most rows of a table that has one for each member."""

_SLOW_ROUNDS = 1000


def announce_reading(rounds: int) -> None:
    """Explain the wait for a long history."""
    if rounds >= _SLOW_ROUNDS:
        print_message(f"reading the records of {rounds:,} rounds")


def first_rows(table: list[list[str]], limit: int | None) -> list[list[str]]:
    """Keep the header and the first rows of a table, and count the others in a row of their own."""
    if limit is None or len(table) - 1 <= limit:
        return table
    header, *rows = table
    return [header, *rows[:limit], _omitted_row(header, len(rows) - limit)]


def newest_rows(table: list[list[str]], limit: int | None) -> list[list[str]]:
    """Keep the header and the last rows of a table, and count the others in a row of their own."""
    if limit is None or len(table) - 1 <= limit:
        return table
    header, *rows = table
    return [header, _omitted_row(header, len(rows) - limit), *rows[-limit:]]


def _omitted_row(header: list[str], count: int) -> list[str]:
    padding = [""] * (len(header) - 2)
    return ["...", *padding, f"{count:,} more in --json"]

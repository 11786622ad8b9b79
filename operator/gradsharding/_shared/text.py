"""Format lists, counts, sizes and durations for messages."""

import re
from collections.abc import Callable, Sequence

MAX_RANGES = 12


def abbreviate[T](items: Sequence[T], limit: int, show: Callable[[T], str] = str) -> str:
    """Format items as ``a, b, c and 2 more``, showing at most ``limit`` of them."""
    return ", ".join(map(show, items[:limit])) + and_more(len(items) - limit)


def and_more(omitted: int, joiner: str = " and ") -> str:
    """Return the end of a list that omits some items, or "" if ``omitted`` is not positive."""
    if omitted <= 0:
        return ""
    return f"{joiner}{omitted} more"


def natural_order(name: str) -> tuple[str, str]:
    """Return a key that sorts ``site-2`` before ``site-10``."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(12), name), name


def format_score(value: float) -> str:
    """Format a score with as many digits as anyone reads."""
    return f"{value:.0f}" if 1e3 <= abs(value) < 1e7 else f"{value:.4g}"


def format_bytes(count: float) -> str:
    """Format a byte count in decimal units, such as ``1.2 GB``."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 1000:
            return f"{count:.0f} B" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def format_mib(count: float, decimals: int = 0) -> str:
    """Format a byte count beside a limit that is set in MiB. Less than 1 MiB gets a smaller unit."""
    if count < 2**20:
        return f"{count:.0f} B" if count < 2**10 else f"{count / 2**10:.0f} KiB"
    return f"{count / 2**20:.{decimals}f} MiB"


def format_count(number: int, noun: str) -> str:
    """Format a number with a regular noun, such as ``1 part`` or ``2 parts``."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def format_seconds(seconds: float) -> str:
    """Format a duration, such as ``0.25 s`` or ``3.5 min``."""
    if seconds < 120:
        return f"{seconds:.{2 if seconds < 10 else 0}f} s"
    return f"{seconds / 60:.1f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"


def runs_of(numbers: Sequence[int]) -> list[tuple[int, int]]:
    """Merge ascending numbers into inclusive ranges."""
    runs: list[tuple[int, int]] = []
    for number in numbers:
        if runs and runs[-1][1] == number - 1:
            runs[-1] = (runs[-1][0], number)
        else:
            runs.append((number, number))
    return runs


def format_ranges(numbers: Sequence[int]) -> str:
    """Format ascending numbers, such as ``3-5, 8``."""
    runs = runs_of(numbers)
    labels = [
        f"{first}" if first == last else f"{first}-{last}" for first, last in runs[:MAX_RANGES]
    ]
    if len(runs) > MAX_RANGES:
        labels.append(f"... ({len(numbers)} in total)")
    return ", ".join(labels)


def format_rounds(numbers: Sequence[int]) -> str:
    """Name ascending rounds, such as ``round 3`` or ``rounds 3-5, 8``."""
    noun = "round" if len(numbers) == 1 else "rounds"
    return f"{noun} {format_ranges(numbers)}"

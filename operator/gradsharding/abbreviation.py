"""Shorten long lists and large sizes for messages."""

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")


def abbreviate(items: Sequence[T], limit: int, show: Callable[[T], str] = str) -> str:
    """Format items as ``a, b, c and 2 more``, showing at most ``limit`` of them."""
    return ", ".join(map(show, items[:limit])) + and_more(len(items) - limit)


def and_more(omitted: int, joiner: str = " and ") -> str:
    """Return the end of a list that omits some items, or "" if ``omitted`` is not positive."""
    if omitted <= 0:
        return ""
    return f"{joiner}{omitted} more"


def format_bytes(count: float) -> str:
    """Format a byte count in decimal units, such as ``1.2 GB``."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 1000:
            return f"{count:.0f} B" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"

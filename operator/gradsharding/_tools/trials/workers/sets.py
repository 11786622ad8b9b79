"""Give a set of strings the caller's order. Each process hashes strings in its own way."""

import linecache
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import FrameType
from typing import Any

from gradsharding._tools.trials.user_code.ownership import is_own

_IGNORES_ORDER = re.compile(r"\b(sorted|any|all|min|max)\(")
_loops: dict[str, bool] = {}
"""The places in the user's code that iterated over such a set, and whether each was reported."""


class _Ordered:
    plain: Any
    order: Sequence[object] = ()

    def __iter__(self) -> Iterator[Any]:
        _note_loop(sys._getframe(1))
        items = self.plain(self)
        remaining = [item for item in self.order if item in items]
        return iter([*remaining, *items.difference(self.order)])

    def __reduce__(self) -> tuple[Any, ...]:
        # The user's checkpoints must not depend on this class.
        return self.plain, (list(self),)

    def __repr__(self) -> str:
        return repr(self.plain(self))


class _Set(_Ordered, set[Any]):
    plain = set


class _FrozenSet(_Ordered, frozenset[Any]):
    plain = frozenset


KINDS = frozenset({set, frozenset, _Set, _FrozenSet})


class InOrder:
    """Stands for a set in a pickle."""

    def __init__(self, items: Any) -> None:
        self._items = items

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (list(self._items), isinstance(self._items, frozenset))


def needs_order(items: Any) -> bool:
    """Whether this is a set of several strings."""
    return len(items) > 1 and all(isinstance(item, str | bytes) for item in items)


def new_warnings() -> list[str]:
    """Warn once about each line that has used such a set's order."""
    places = [place for place, is_reported in _loops.items() if not is_reported]
    _loops.update(dict.fromkeys(places, True))
    return [
        f"{place} iterates over a set of strings, whose order changes each time Python starts, so "
        "a repeated or resumed trial may differ. If the order matters, use sorted()"
        for place in places
    ]


def _note_loop(frame: FrameType) -> None:
    file = frame.f_code.co_filename
    line = frame.f_lineno
    if is_own(frame.f_globals) and not _IGNORES_ORDER.search(linecache.getline(file, line)):
        _loops.setdefault(f"line {line} of {Path(file).name}", False)


def _rebuild(items: list[object], is_frozen: bool) -> object:
    rebuilt = _FrozenSet(items) if is_frozen else _Set(items)
    rebuilt.order = items
    return rebuilt

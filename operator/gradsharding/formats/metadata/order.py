"""The order in which the user gave the tensors of an initial model. Files sort them.

The mark joins a short digest of each name. The names themselves would soon exceed the room that a
round has for metadata, and positions would not survive a tensor's exclusion.
"""

from __future__ import annotations

import hashlib
import re
from base64 import b64encode
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

SAVED_ORDER = "gradsharding.order"
"""The key under which ``save_update`` keeps the mark for ``init``. Rounds ignore it."""

_POSITION = re.compile(r"(arr_)?[0-9]{1,9}(\.[0-9]{1,9})*")
"""The name of an array in a list or in nested lists, from ``save_update`` or ``numpy.savez``."""

_MAX_TENSORS = 6000
_DIGEST_LENGTH = 8


def order_mark(names: Sequence[str], key: str) -> dict[str, str]:
    """Return the metadata that records the order of these tensors, if they have one and it fits."""
    if not 1 < len(names) <= _MAX_TENSORS:
        return {}
    return {key: "".join(map(_digest, names))}


def saved_order_mark(dtypes: Mapping[str, str]) -> dict[str, str]:
    """Return the mark for ``save_update``, unless its file is read in this order anyway."""
    names = list(dtypes)
    # Some writers sort by name, and others by dtype first.
    if len(set(dtypes.values())) <= 1 and names == in_unmarked_order(sorted(names)):
        return {}
    return order_mark(names, SAVED_ORDER)


def in_unmarked_order(names: Collection[str]) -> list[str]:
    """Keep a file's order, but restore that of a list, in which files put 10 before 2."""
    if all(map(_POSITION.fullmatch, names)):
        return sorted(names, key=_indexes)
    return list(names)


def in_marked_order(names: Iterable[str], mark: str) -> list[str]:
    """Put the names that the mark has first, in its order."""
    starts = range(0, len(mark), _DIGEST_LENGTH)
    positions = {mark[start : start + _DIGEST_LENGTH]: start for start in starts}
    return sorted(names, key=lambda name: positions.get(_digest(name), len(mark)))


def _digest(name: str) -> str:
    digest = hashlib.sha256(name.encode(errors="replace")).digest()
    return b64encode(digest)[:_DIGEST_LENGTH].decode()


def _indexes(name: str) -> list[int]:
    return [int(index) for index in name.removeprefix("arr_").split(".")]

"""The order in which the user gave the tensors of an initial model. Files sort them.

The mark joins a short digest of each name. The names themselves would soon exceed the room that a
round has for metadata, and positions would not survive a tensor's exclusion.
"""

from __future__ import annotations

import hashlib
from base64 import b64encode
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

SAVED_ORDER = "gradsharding.order"
"""The key under which ``save_update`` keeps the mark for ``init``. Rounds ignore it."""

_MAX_TENSORS = 6000
_DIGEST_LENGTH = 8


def order_mark(dtypes: Mapping[str, str], key: str) -> dict[str, str]:
    """Return the metadata that records the order of these tensors, if that is needed and fits."""
    names = list(dtypes)
    # Some writers sort by name, and others by dtype first.
    is_order_of_any_file = names == sorted(names) and len(set(dtypes.values())) <= 1
    if is_order_of_any_file or len(names) > _MAX_TENSORS:
        return {}
    return {key: "".join(map(_digest, names))}


def in_marked_order(names: Iterable[str], mark: str) -> list[str]:
    """Put the names that the mark has first, in its order."""
    starts = range(0, len(mark), _DIGEST_LENGTH)
    positions = {mark[start : start + _DIGEST_LENGTH]: start for start in starts}
    return sorted(names, key=lambda name: positions.get(_digest(name), len(mark)))


def _digest(name: str) -> str:
    digest = hashlib.sha256(name.encode(errors="replace")).digest()
    return b64encode(digest)[:_DIGEST_LENGTH].decode()

"""The order in which the user gave the tensors of an initial model. Files sort them.

The mark joins a short digest of each name. The names themselves would soon exceed the room that a
round has for metadata, and positions would not survive a tensor's exclusion.
"""

from __future__ import annotations

import hashlib
from base64 import b64encode
from typing import TYPE_CHECKING

from gradsharding.formats.metadata.loaders import ORDER

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

_MAX_TENSORS = 6000
_DIGEST_LENGTH = 8


def order_mark(names: Sequence[str]) -> dict[str, str]:
    """Return the metadata that records this order, unless there are too many names."""
    return {ORDER: "".join(map(_digest, names))} if len(names) <= _MAX_TENSORS else {}


def in_marked_order(names: Iterable[str], metadata: Mapping[str, str]) -> list[str]:
    """Put the names that the mark has first, in its order."""
    mark = metadata.get(ORDER, "")
    starts = range(0, len(mark), _DIGEST_LENGTH)
    positions = {mark[start : start + _DIGEST_LENGTH]: start for start in starts}
    return sorted(names, key=lambda name: positions.get(_digest(name), len(mark)))


def _digest(name: str) -> str:
    digest = hashlib.sha256(name.encode(errors="replace")).digest()
    return b64encode(digest)[:_DIGEST_LENGTH].decode()

"""Name the config files that a round copies next to its output, and that clients download."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from gradsharding.formats.header import shown
from gradsharding.formats.names import CONFIG_SUFFIXES

if TYPE_CHECKING:
    from collections.abc import Sequence

MAX_SEGMENTS = 4
"""Maximum depth of a config file's path, including the file name."""

_SEGMENT = re.compile(r"[^.\\\x00-\x1f\x7f][^\\\x00-\x1f\x7f]*")
_MAX_SEGMENT_BYTES = 230
"""File systems allow 255 bytes, and a download appends ``.partial.journal``."""


def is_config_path(path: str) -> bool:
    """Check whether a relative path names a config file, and stays within its folder."""
    segments = path.split("/")
    return (
        path.endswith(CONFIG_SUFFIXES)
        and len(segments) <= MAX_SEGMENTS
        and all(
            _SEGMENT.fullmatch(one) and len(one.encode(errors="replace")) <= _MAX_SEGMENT_BYTES
            for one in segments
        )
    )


def listed(names: Sequence[str], limit: int = 3) -> str:
    """Format file names as ``'a', 'b', 'c' and 2 more``."""
    rest = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(map(shown, names[:limit])) + rest

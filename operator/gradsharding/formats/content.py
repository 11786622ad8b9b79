"""The mark that records whether a file holds weights or deltas."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding.errors import UpdateError
from gradsharding.formats.header import shown
from gradsharding_reducer.task import DELTAS, WEIGHTS

if TYPE_CHECKING:
    from collections.abc import Mapping

CONTENT = "gradsharding.content"
"""Metadata key of the mark. Writers set it only if they are certain."""


def marked_content(metadata: Mapping[str, str]) -> str | None:
    """Return ``Weights``, ``Deltas``, or None for an unmarked file. Raises UpdateError."""
    content = metadata.get(CONTENT)
    if content is not None and content not in (WEIGHTS, DELTAS):
        raise UpdateError(
            f"{CONTENT} in __metadata__ is {shown(content)}; expected {WEIGHTS} or {DELTAS}"
        )
    return content

"""Select tensors by glob patterns. Rounds and clients share these rules."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import translate
from functools import cached_property
from typing import TYPE_CHECKING

from gradsharding.errors import UpdateError

if TYPE_CHECKING:
    from gradsharding.formats.header import TensorEntry

NOTHING_SELECTED = "spec.updates.tensors matches no tensor: check its include and exclude patterns"
NO_DATA_SELECTED = (
    "spec.updates.tensors selects only empty tensors: "
    "gather partitioned parameters (ZeRO-3, FSDP) before saving"
)


@dataclass(frozen=True)
class TensorPatterns:
    """The names that match ``include`` (all, if it is empty) and do not match ``exclude``.

    Matching is case-sensitive, and ``*`` also matches dots and slashes.
    """

    include: Sequence[str] = ()
    exclude: Sequence[str] = ()

    def of(self, tensors: Sequence[TensorEntry]) -> tuple[TensorEntry, ...]:
        """Return the selected tensors, preserving their order."""
        return tuple(tensor for tensor in tensors if self.takes(tensor.name))

    def takes(self, name: str) -> bool:
        """Check whether the tensor with this name is selected."""
        included = self._included
        excluded = self._excluded
        return (included is None or included.match(name) is not None) and (
            excluded is None or excluded.match(name) is None
        )

    @cached_property
    def _included(self) -> re.Pattern[str] | None:
        return _any_of(self.include)

    @cached_property
    def _excluded(self) -> re.Pattern[str] | None:
        return _any_of(self.exclude)


def check_selected(tensors: Sequence[TensorEntry]) -> None:
    """Raise UpdateError if the selected tensors contain no data."""
    if not tensors:
        raise UpdateError(NOTHING_SELECTED)
    if all(tensor.start == tensor.end for tensor in tensors):
        raise UpdateError(NO_DATA_SELECTED)


def _any_of(patterns: Sequence[str]) -> re.Pattern[str] | None:
    """Compile all patterns into one expression, since an update may have 10,000 names."""
    return re.compile("|".join(map(translate, patterns))) if patterns else None

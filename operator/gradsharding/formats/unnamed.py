"""Warn about arrays without names, among which a round cannot recognize statistics."""

import re
from collections.abc import Mapping, Sequence
from itertools import pairwise

from gradsharding.errors import ModelWarning
from gradsharding.formats.header import quoted
from gradsharding.reason import WarningCode

LIST_POSITIONS = ", or list the statistics' positions in aggregation.buffers ([] if there are none)"

_POSITION = re.compile(r"(.*[./])?(arr(ay)?_|layer_)?[0-9]+")
"""A position among all arrays, or among those of one layer, as in ``1.3``."""


def _numeric_order(name: str) -> list[tuple[int, str]]:
    return [(len(part), part) for part in re.split("[./]", name)]


def unnamed_warning(shapes: Mapping[str, Sequence[int]]) -> ModelWarning | None:
    """Return a warning if the arrays are named by position, and two of them may be statistics.

    A running mean and variance are consecutive vectors of equal length.
    """
    if not all(map(_POSITION.fullmatch, shapes)):
        return None
    for first, second in pairwise(sorted(shapes, key=_numeric_order)):
        if len(shapes[first]) == 1 and shapes[first] == shapes[second]:
            return ModelWarning(
                WarningCode.BUFFERS_UNMATCHED,
                f"the arrays are named by position, and {quoted(first)} and {quoted(second)} may "
                "belong to a normalization layer. Its statistics would be treated as parameters, "
                f"and a variance could turn negative. Name the arrays as the model does"
                f"{LIST_POSITIONS}.",
            )
    return None

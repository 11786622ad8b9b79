"""Detect normalization statistics that a round cannot recognize, because arrays have no names."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from gradsharding.errors import ModelWarning
from gradsharding.formats import shown
from gradsharding.reason import WarningCode
from gradsharding_reducer.methods import METHODS

if TYPE_CHECKING:
    from collections.abc import Mapping

_POSITION = re.compile(r"(arr(ay)?_|layer_)?[0-9]+")


def unnamed_statistics(
    arrays: Mapping[str, Any], aggregation: Mapping[str, Any]
) -> ModelWarning | None:
    """Return a warning if a server optimizer or noise may treat statistics as parameters.

    A running mean and variance are consecutive vectors of equal length.
    """
    method = METHODS.get(str(aggregation.get("method", "")))
    is_affected = (method is not None and method.needs_base) or aggregation.get("noise")
    if not is_affected or aggregation.get("buffers") is not None:
        return None
    if not all(_POSITION.fullmatch(name) for name in arrays):
        return None
    for (first, one), (second, other) in pairwise(arrays.items()):
        shape = getattr(one, "shape", ())
        if len(shape) == 1 and shape == getattr(other, "shape", ()):
            return ModelWarning(
                WarningCode.BUFFERS_UNMATCHED,
                f"the arrays are named by position, and {shown(first)} and {shown(second)} may "
                "belong to a normalization layer. Its statistics would be treated as parameters, "
                "and a variance could turn negative. Name the arrays as the model does, or list "
                "the statistics' positions in aggregation.buffers ([] if there are none).",
            )
    return None

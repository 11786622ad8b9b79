"""Choose the rounds and tensors to sample, for the collector and the cost model."""

import math

from gradsharding.formats.resemblance import MIN_ELEMENTS
from gradsharding_reducer.methods.base import AggregationMethod
from gradsharding_reducer.task import FLOATS

SAMPLED_TENSORS = 4
"""Each takes one request per update, and one for the model."""


def samples_updates(method: AggregationMethod, *, is_clipped: bool, is_secure: bool) -> bool:
    """Check whether one update could ruin the result, and its values are readable."""
    return method.is_linear and not is_clipped and not is_secure


def is_large_float(dtype: str, shape: tuple[int, ...]) -> bool:
    """Check whether a tensor can be sampled, unless it is a buffer."""
    return dtype in FLOATS and math.prod(shape) >= MIN_ELEMENTS

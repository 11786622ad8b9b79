"""Which rounds sample their updates' values, for the collector and the cost model."""

from gradsharding_reducer.methods.base import AggregationMethod

SAMPLED_TENSORS = 4
"""Each takes one request per update, and one for the model."""


def samples_updates(method: AggregationMethod, *, is_clipped: bool, is_secure: bool) -> bool:
    """Check whether one update could ruin the result, and its values are readable."""
    return method.is_linear and not is_clipped and not is_secure

"""Decide whether loading a model into another floating-point dtype rounds it."""

from gradsharding_reducer.task import DTYPES, FLOATS


def rounds_values(dtype: str, original: str) -> bool:
    """Check whether both dtypes are floating-point, and ``dtype`` lacks values of ``original``."""
    if dtype == original or dtype not in FLOATS or original not in FLOATS:
        return False
    return DTYPES[dtype] <= DTYPES[original]  # neither of F16 and BF16 holds the other

"""Inspect the values of stored tensors, in bounded memory."""

import zlib

import numpy as np

from gradsharding._site.model_files.reading import StoredTensor
from gradsharding_reducer.task import FLOATS


def has_nan(tensor: StoredTensor) -> bool:
    """Check whether any value is a NaN."""
    return tensor.dtype in FLOATS and any(np.isnan(tile).any() for tile in tensor.tiles())


def count_non_finite(tensor: StoredTensor) -> int:
    """Count the NaNs and infinities."""
    if tensor.dtype not in FLOATS:
        return 0
    return sum(int(np.count_nonzero(~np.isfinite(tile))) for tile in tensor.tiles())


def is_unchanged(written: StoredTensor, initial: StoredTensor | None, *, is_delta: bool) -> bool:
    """Check whether a trainer has left a tensor as it was, apart from its precision."""
    if initial is None or initial.shape != written.shape:
        return False
    if written.dtype in FLOATS and initial.dtype in FLOATS:
        if is_delta:
            return not any(tile.any() for tile in written.tiles())
        initial = initial._replace(dtype=written.dtype)
    return _checksum(written) == _checksum(initial)


def _checksum(tensor: StoredTensor) -> int:
    checksum = 0
    for chunk in tensor.plain().chunks:
        checksum = zlib.crc32(chunk, checksum)
    return checksum

"""Notice a table of narrow embeddings whose unused rows share blocks with trained ones.

One bit per weight spreads the error over a whole block, and no training corrects an unused row.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from gradsharding._site.federation.compression_checks.sample import sample, size_of, stride_of
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import quoted
from gradsharding_reducer.task import BLOCK

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from gradsharding._site.model_files.spans import Tensor
    from gradsharding_reducer.elements import Doubles

_MAX_WIDTH = BLOCK // 4
_MIN_MODEL_SHARE = 0.2
"""Deep networks have small layers with dead units, whose drift does no harm."""
_UNUSED_CHANGE = 0.01
"""A share of the largest change in the block. It is not zero, because weight decay moves all rows."""
_MIN_UNUSED_SHARE = 0.6
_MIN_CHANGED_BLOCKS = 4


def drifting_rows(
    base: Mapping[str, Tensor], trained: Callable[[str], Doubles]
) -> Iterator[ModelWarning]:
    """Warn about the large tables in whose changed blocks most rows are unused."""
    min_size = _MIN_MODEL_SHARE * sum(map(size_of, base.values()))
    for name, tensor in base.items():
        is_narrow = len(tensor.shape) == 2 and tensor.shape[1] <= _MAX_WIDTH
        if not is_narrow or size_of(tensor) < min_size:
            continue
        changes = np.abs(trained(name) - sample(tensor))
        if _unused_share(tensor, changes) >= _MIN_UNUSED_SHARE:
            yield ModelWarning(
                WarningCode.ROWS_DRIFT,
                f"training changes only some rows of tensor {quoted(name)}, but Int1 adds its error "
                "to their neighbors too, so unused rows drift. Start a series with Int8 or Int4, "
                "or compare this one with an uncompressed trial",
            )


def _unused_share(tensor: Tensor, changes: Doubles) -> float:
    """Return the share of unused rows among the whole rows of the blocks that have changed."""
    width = tensor.shape[1]
    shares = []
    for number, block in enumerate(changes):
        largest = block.max()
        if largest > 0:
            first = -number * stride_of(tensor) % width
            count = (BLOCK - first) // width
            rows = block[first : first + count * width].reshape(count, width)
            is_unused = rows.max(axis=1) < _UNUSED_CHANGE * largest
            shares.append(int(is_unused.sum()) / count)
    if len(shares) < _MIN_CHANGED_BLOCKS:
        return 0
    return sum(shares) / len(shares)

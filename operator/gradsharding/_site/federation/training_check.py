"""Warn about an update whose values cannot improve the model. Importing this loads numpy.

The update is sent all the same: the round may need it for its quorum, and in a secure series a
dropout would tell the coordinator something about the site's data.
"""

from __future__ import annotations

import math
from itertools import islice
from typing import TYPE_CHECKING

import numpy as np

from gradsharding._site.model_files import floats
from gradsharding._site.model_files.reading import StoredTensor
from gradsharding.formats import quoted
from gradsharding.formats.precision import rounds_values
from gradsharding.formats.tensor_roles import statistics
from gradsharding_reducer.task import FLOATS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from gradsharding._site.federation.last_wait import LastWait
    from gradsharding._site.federation.local_update import LocalUpdate
    from gradsharding._site.model_files.spans import Tensor
    from gradsharding.api.pointer import Pointer
    from gradsharding_reducer.elements import Doubles

    Pairs = Sequence[tuple[Tensor, StoredTensor]]
    """The trainer's weights, each with the base's."""

_UNTRAINED = (
    "this site's update has the same weights as the model that was loaded, so it only dilutes "
    "the other sites' training. Check that every round takes optimizer steps: a Lightning Trainer "
    "takes none once it has reached max_epochs or max_steps, and BF16 or F16 weights lose steps "
    "that are too small"
)
_WIDENED = (
    "this site's weights were rounded to {dtype} and then saved in a wider dtype, so the rounding "
    "error counts as training, and a server optimizer moves even frozen weights. Save them as "
    "{dtype}, which lets the site correct that error"
)
_NOT_FINITE = (
    "in {name}, this site's update has a value that is not finite, so no round can use it: lower "
    "the learning rate, and check the data"
)
_SCANNED_TILES = 256
"""Divergence spreads, so a large model's upload need not wait for a pass over all its values."""
_SAMPLED_TENSORS = 32
_PROBED_VALUES = 16
_MIN_ROUNDED_VALUES = 16
"""Training does not move this many values exactly to their rounding by chance."""


def check_training(
    update: LocalUpdate, base: Mapping[str, StoredTensor], pointer: Pointer, last_wait: LastWait
) -> None:
    """Compare an update with ``base``, the tensors of the model that the round aggregates."""
    # A forward pass changes statistics and counters without any training.
    ignored = statistics(base, pointer.buffers)
    pairs = [
        (tensor, base[name])
        for name, tensor in update.tensors().items()
        if name in base and name not in ignored and tensor.dtype in FLOATS and base[name].bytes
    ]
    if not pairs or not all(_are_comparable(*pair) for pair in pairs):
        return
    is_delta = update.holds_deltas(pointer.content)
    has_base = pointer.validation is not None and pointer.validation.has_base
    if _is_untrained(pairs, is_delta=is_delta):
        last_wait.warn_once(_UNTRAINED)
    # Encoding and masking fail on a value that is not finite, and say so themselves.
    elif not pointer.takes_marked_deltas and (name := _diverged_tensor(pairs)):
        last_wait.warn_once(_NOT_FINITE.format(name=quoted(name)))
    elif has_base and not is_delta and (dtype := _hidden_dtype(pairs)):
        last_wait.warn_once(_WIDENED.format(dtype=dtype))


def _are_comparable(tensor: Tensor, original: StoredTensor) -> bool:
    return original.dtype in FLOATS and tuple(tensor.shape) == original.shape


def _is_untrained(pairs: Pairs, *, is_delta: bool) -> bool:
    # The start of each tensor comes first, so that a frozen backbone is not read before its head.
    for tile_limit in (1, None):
        for tensor, original in pairs:
            if any(islice(_changes(tensor, original, is_delta=is_delta), tile_limit)):
                return False
    return True


def _changes(tensor: Tensor, original: StoredTensor, *, is_delta: bool) -> Iterator[bool]:
    """Yield for each tile whether training has changed it."""
    if is_delta:
        yield from (bool(values.any()) for values in _tiles(tensor))
        return
    for values, start in zip(_tiles(tensor), original.tiles(), strict=True):
        yield not np.array_equal(values, floats.rounded(start, tensor.dtype))


def _diverged_tensor(pairs: Pairs) -> str | None:
    """Name the first tensor in which training has produced a value that is not finite."""
    tile_limit = math.ceil(_SCANNED_TILES / len(pairs))
    for tensor, original in pairs:
        for number, values in enumerate(islice(_tiles(tensor), tile_limit)):
            if np.isfinite(values).all():
                continue
            start = next(islice(original.tiles(), number, None))
            if np.isfinite(start).all():
                return original.name
    return None


def _hidden_dtype(pairs: Pairs) -> str | None:
    """Return the dtype in which weights were held before a conversion such as ``.float()``."""
    for tensor, original in pairs[:_SAMPLED_TENSORS]:
        if rounds_values(tensor.dtype, "F32"):
            continue
        values = next(_tiles(tensor))
        for dtype in ("BF16", "F16"):
            # Rounding a tile is slow, and a few values of full precision already rule a dtype out.
            if not _fits(values[:_PROBED_VALUES], dtype) or not _fits(values, dtype):
                continue
            start = next(original.tiles())
            is_only_rounded = (values != start) & (values == floats.rounded(start, dtype))
            if is_only_rounded.sum() >= _MIN_ROUNDED_VALUES:
                return dtype
    return None


def _fits(values: Doubles, dtype: str) -> bool:
    return np.array_equal(values, floats.rounded(values, dtype))


def _tiles(tensor: Tensor) -> Iterator[Doubles]:
    if isinstance(tensor, StoredTensor):
        return tensor.tiles()
    return floats.tiles(tensor.chunks, tensor.dtype, math.prod(tensor.shape))

"""Warn about weights that are narrower than the base from which a round subtracts them. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.precision import rounds_values
from gradsharding.formats.tensor_roles import statistics
from gradsharding_reducer.task import WEIGHTS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from gradsharding._coordinator.planning.inputs.layout import TensorLayout
    from gradsharding._coordinator.rounds.collection.agreement import ContentRules
    from gradsharding._coordinator.rounds.collection.collected import Update


def rounding_warnings(
    layout: TensorLayout, updates: Sequence[Update], rules: ContentRules
) -> Iterator[ModelWarning]:
    """Yield a warning if the round would take the rounding of its base for training."""
    if not rules.has_base or rules.content != WEIGHTS:
        return
    not_stepped = statistics(tensor.name for tensor in layout.tensors)
    base = {
        tensor.name: tensor.dtype for tensor in layout.combined if tensor.name not in not_stepped
    }
    # Updates with equal tensors share one tuple, which is checked once.
    distinct = {id(update.header.tensors): update.header.tensors for update in updates}
    pairs = {
        (tensor.dtype, base[tensor.name])
        for tensors in distinct.values()
        for tensor in tensors
        if tensor.name in base and rounds_values(tensor.dtype, base[tensor.name])
    }
    if not pairs:
        return
    dtype, original = min(pairs)
    # It names no update, so that it is the same in every round and a series prints it once.
    yield ModelWarning(
        WarningCode.ROUNDED_WEIGHTS,
        f"updates hold {dtype} weights, but the base model is {original}, so their rounding error "
        "counts as training, and a server optimizer moves even frozen weights. Send deltas, as a "
        f"series with spec.compression does, or train in {original}. An up-to-date site of a "
        "series corrects this itself, unless its downloaded model is overwritten or deleted",
    )

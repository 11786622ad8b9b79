"""Notice that tensors have changed, without keeping a copy or moving them off their device.

PyTorch's version counters would miss a write through ``.data``, and count one that is undone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding._site.pytorch.blocks import own_pieces
from gradsharding._site.pytorch.tensors import identity

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    import torch

    from gradsharding._site.pytorch.state import State

Checksums = dict[str, tuple[str, int]]
"""By name, the layout of this rank's values, and the sum of their bit patterns."""


def checksums(tensors: Mapping[str, torch.Tensor], names: Iterable[str]) -> Checksums:
    """Record the current values of the named tensors."""
    return {name: _checksum(tensors[name]) for name in names}


def changed_since(earlier: Checksums, tensors: Mapping[str, torch.Tensor]) -> list[str]:
    """List the tensors with other values. One that was cast or sharded has not been trained."""
    changed = []
    for name in sorted(earlier.keys() & tensors.keys()):
        earlier_layout, earlier_sum = earlier[name]
        layout, total = _checksum(tensors[name])
        if layout == earlier_layout and total != earlier_sum:
            changed.append(name)
    return changed


def trainable_names(state: State) -> set[str]:
    """Select the tensors of a module that require gradients."""
    assert state.module is not None
    trainable = {identity(tensor) for tensor in state.module.parameters() if tensor.requires_grad}
    return {name for name, tensor in state.tensors.items() if identity(tensor) in trainable}


def _checksum(tensor: torch.Tensor) -> tuple[str, int]:
    import torch

    # A sum of integers is exact, so it depends neither on the device nor on the order.
    integers = {1: torch.int8, 2: torch.int16}
    pieces = list(own_pieces(tensor))
    layout = str([(piece.dtype, piece.shape) for piece in pieces])
    flat = (piece.contiguous().view(-1) for piece in pieces)
    total = sum(values.view(integers.get(values.itemsize, torch.int32)).sum() for values in flat)
    return layout, int(total)

"""Read the memory that this rank holds of any tensor, without communication."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from gradsharding.model_files.reading import whole
from gradsharding.torch._blocks import Block, is_sharded

if TYPE_CHECKING:
    from collections.abc import Iterator


def own_pieces(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield small, dense views that cover this rank's values."""
    if is_sharded(tensor):
        yield from own_pieces(tensor.to_local())
    elif hasattr(tensor, "__tensor_flatten__"):  # a wrapper, such as torchao's 8-bit moments
        names, _ = tensor.__tensor_flatten__()
        for name in names:
            yield from own_pieces(getattr(tensor, name))
    elif tensor.is_sparse:
        yield from own_pieces(tensor._values())
    elif tensor.layout == torch.strided and tensor.numel() and not tensor.is_meta:
        for block in Block(whole(tensor.shape), tensor.detach()).split():
            yield block.values


def count_non_finite(tensor: torch.Tensor) -> int:
    """Count the NaNs and infinities among this rank's values."""
    counts = []
    for piece in own_pieces(tensor):
        if piece.is_floating_point() or piece.is_complex():
            # PyTorch has no isfinite for some FP8 dtypes.
            values = piece.float() if piece.element_size() == 1 else piece
            counts.append(values.isfinite().logical_not().count_nonzero())
    return int(sum(counts))  # waits for the device once, and not for each piece


def has_nan(tensor: torch.Tensor) -> bool:
    """Check this rank's values for a NaN."""
    return bool(sum(piece.isnan().any() for piece in own_pieces(tensor)))

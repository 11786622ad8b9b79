"""Look for NaNs and infinities in what this rank holds of a tensor, without communication."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding._site.pytorch.blocks import own_pieces

if TYPE_CHECKING:
    import torch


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

"""Sketch a sample of a model's weights. Every release must compute the same projection."""

from __future__ import annotations

import hashlib
import itertools
import math
import re
from typing import TYPE_CHECKING, Any

from gradsharding._site.pytorch.blocks import is_sharded, own_blocks
from gradsharding._site.pytorch.sharded import gathered_rows
from gradsharding.formats.metadata.frozen import SKETCH_VALUES, Sketch

if TYPE_CHECKING:
    from collections.abc import Iterable

    import torch

_MAX_TENSORS = 32
_MAX_ELEMENTS = 65_536
_MIN_ELEMENTS = 4 * SKETCH_VALUES
"""The sketch of a smaller tensor would be close to a copy of it."""


def sample_of(names: Iterable[str]) -> list[str]:
    """Choose tensors of every kind: first unique ones, such as a pooler, and the last layers."""
    kinds: dict[str, list[str]] = {}
    for name in names:
        kinds.setdefault(re.sub(r"\d+", "", name), []).append(name)
    rarest_first = sorted(kinds.values(), key=len)
    turns = itertools.zip_longest(*map(reversed, rarest_first))
    return [name for turn in turns for name in turn if name is not None][:_MAX_TENSORS]


def sketch_of(layer: torch.nn.Module, weight: torch.Tensor) -> Sketch | None:
    """Sketch a layer's weight, if its values can be read. For a DTensor, call this on all ranks."""
    import torch

    if weight.is_meta or weight.layout != torch.strided or not weight.numel():
        return None
    is_plain = _is_plain(layer, weight)
    rows = next(gathered_rows(weight.detach())) if is_plain else _dequantized(layer, weight)
    if rows is None or rows.numel() < _MIN_ELEMENTS:
        return None
    count = min(_MAX_ELEMENTS, rows.numel() - rows.numel() % SKETCH_VALUES)
    elements = _first_rows(rows).detach().reshape(-1)[:count].cpu().double()
    # Not from PyTorch's generator, whose numbers may change between its releases.
    stream = bytearray(hashlib.shake_128(b"gradsharding.frozen").digest(count))
    is_negated = torch.frombuffer(stream, dtype=torch.uint8) % 2 == 1
    terms = torch.where(is_negated, -elements, elements).view(-1, SKETCH_VALUES)
    values = (terms.sum(0) / math.sqrt(len(terms))).half()
    return Sketch(tuple(values.tolist()), is_quantized=not is_plain)


def _is_plain(layer: torch.nn.Module, weight: torch.Tensor) -> bool:
    """Check that the elements are the weights themselves, and not codes that need a scale."""
    if hasattr(layer, "quant_storage"):  # bitsandbytes can pack its codes into a float dtype
        return False
    is_wide_float = weight.is_floating_point() and weight.element_size() > 1
    return is_wide_float and own_blocks(weight.detach()) is not None


def _dequantized(layer: Any, weight: Any) -> torch.Tensor | None:
    """Return at least the first rows of a weight of bitsandbytes or torchao, or else None."""
    kind = type(weight)
    if is_sharded(weight):
        return None
    if kind.__name__ == "Params4bit" and weight.quant_state is not None:
        from bitsandbytes.functional import dequantize_4bit

        # Inference on some CPUs reorders the codes in place.
        if getattr(weight.quant_state, "packing_format_for_cpu", False):
            return None
        return dequantize_4bit(weight.data, weight.quant_state)
    if kind.__name__ == "Int8Params":
        # The first forward pass moves the scales to the layer.
        scales = layer.state.SCB if weight.SCB is None else weight.SCB
        codes = _first_rows(weight.data)
        return None if scales is None else codes.cpu() * scales[: len(codes), None].cpu() / 127
    if kind.__module__.startswith("torchao.") and "dequantize" in vars(kind):
        return weight.dequantize()
    return None


def _first_rows(rows: torch.Tensor) -> torch.Tensor:
    return rows[: math.ceil(_MAX_ELEMENTS / rows[0].numel())]
